# Runs four pods with eight GPUs and one process each: kubectl apply -f deploy/kubernetes.yaml
# Adapt the image, the number of pods (in three places), the number of GPUs, and the volume for /runs.
apiVersion: v1
kind: Service
metadata:
  name: train
spec:
  clusterIP: None # gives each pod a host name: train-0.train, train-1.train, …
  publishNotReadyAddresses: true
  selector:
    job-name: train
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimit: 100
  podFailurePolicy:
    rules:
      - action: FailJob # invalid options, or a loss that is not finite: a restart would not help
        onExitCodes: { operator: In, values: [2, 76] }
        onPodConditions: [] # required before Kubernetes 1.31
      - action: Ignore # stopped and saved: a new pod continues, which does not count towards backoffLimit
        onExitCodes: { operator: In, values: [75] }
        onPodConditions: []
      - action: Ignore # the node was shut down or preempted
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
  template:
    spec:
      subdomain: train
      restartPolicy: Never
      terminationGracePeriodSeconds: 120
      containers:
        - name: train
          image: REGISTRY/jdml
          command: [jdml, train, --out, /runs/train]
          env:
            # Processes that iterate over a set in different orders would trace different programs.
            - { name: PYTHONHASHSEED, value: "0" }
            - { name: JDML_COORDINATOR, value: "train-0.train:7777" }
            - { name: JDML_NUM_PROCESSES, value: "4" }
            - name: JDML_PROCESS_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
          resources:
            limits: { nvidia.com/gpu: 8 }
          volumeMounts:
            - { name: runs, mountPath: /runs }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - name: runs
          persistentVolumeClaim: { claimName: runs }
        - name: shm # NCCL needs more than the 64 MiB of a pod
          emptyDir: { medium: Memory }
