#!/bin/bash
# Creates Cloud TPUs, and runs your project on all their hosts. docs/clusters/deployment.md has the details.
#
#   export NAME=my-run ZONE=us-west4-a TYPE=v5litepod-16
#   deploy/tpu.sh create [FLAG...]   requests the TPUs; the flags go to gcloud
#   deploy/tpu.sh state              prints the state of the request, such as ACTIVE
#   deploy/tpu.sh wait               returns when the TPUs are ready
#   deploy/tpu.sh install [FOLDER] [--with PACKAGE] [--extra NAME] [--env NAME[=VALUE]]
#                                    installs this clone's last commit, and the project in FOLDER
#   deploy/tpu.sh run [--env NAME[=VALUE]] PROGRAM [ARGUMENT...]
#                                    starts train.py, -m MODULE or jdml train in the project
#   deploy/tpu.sh status             shows for each host whether the program runs, or its exit status
#   deploy/tpu.sh log                follows the output of all hosts, of which there may be 64
#   deploy/tpu.sh last               shows the last lines of all hosts, however many
#   deploy/tpu.sh stop [--force]     stops the program, and waits for its checkpoint; or kills it
#   deploy/tpu.sh delete
#
# --env NAME takes the value from your environment, which keeps a secret off all command lines.
#
#   SLICES=2, SPOT=1   request two slices, or preemptible TPUs
#   VERSION            replaces the runtime version that follows from TYPE
#   SSH_FLAGS          go to gcloud's ssh and scp, such as --tunnel-through-iap
#   START_SECONDS=30   how long run watches for a failure
#   STOP_SECONDS=600   how long stop waits
#
# create uses the Cloud TPU API, which Google no longer develops, and which has no TPU7x or later chip.
# For TPU VMs that you have created in Compute Engine, set VMS="vm-0 vm-1" in place of NAME and TYPE,
# and begin with install.
set -euo pipefail

# This file must run in macOS's bash 3.2, where an empty array counts as unset: hence ${a[@]+"${a[@]}"}.

refuse() { # for invalid input
  echo "$1" >&2
  exit 2
}

fail() {
  echo "$1" >&2
  exit 1
}

quote() { # for the hosts' shell; printf %q in bash 3.2 mishandles ~ and multibyte characters
  local word escaped="'\\''"
  for word; do printf "'%s' " "${word//\'/$escaped}"; done
}

# Reaching the hosts

tpus() { gcloud compute tpus queued-resources "$@" --zone="$ZONE"; }
request_state() { tpus describe "$NAME" --format='value(state.state)'; }

fail_if_gone() { # STATE
  case $1 in
  SUSPEND* | DELETING) fail "The request $NAME is $1: its TPUs were preempted or deleted. To resume: delete, create, wait, install, run." ;;
  FAILED) fail "The request failed. For the reason: gcloud compute tpus queued-resources describe $NAME --zone=$ZONE" ;;
  esac
}

for_each_worker() { # ssh|scp ARGUMENT...
  local state status=0
  { tpus "$@" --node=all --worker=all ${ssh_flags[@]+"${ssh_flags[@]}"} 2>&1 >&3 3>&- |
    tee "$scratch/errors" >&2; } 3>&1 || status=$?
  # gcloud skips a slice that it cannot use, with this warning and status 0.
  if [ "$status" = 0 ] && ! grep -q 'Could not prepare all' "$scratch/errors"; then return; fi
  state=$(request_state)
  fail_if_gone "$state"
  [ "$state" = ACTIVE ] || fail "The request $NAME is $state, and not yet ACTIVE: $0 wait"
  if grep -q ssh-add "$scratch/errors"; then
    fail "gcloud did not reach all hosts. Your SSH agent may lack its key: ssh-add ~/.ssh/google_compute_engine"
  fi
  fail "$command did not succeed on all hosts; see the messages above."
}

for_each_vm() { # ssh --command=COMMAND | scp FILE...
  local action=$1 vm words job jobs=() status=0
  shift
  for vm in "${vms[@]}"; do
    if [ "$action" = ssh ]; then words=("$vm" "$@"); else words=("$@" "$vm:"); fi
    gcloud compute "$action" "${words[@]}" --zone="$ZONE" ${ssh_flags[@]+"${ssh_flags[@]}"} &
    jobs+=($!)
  done
  # Background jobs ignore Ctrl-C, which is the way to end the command log.
  trap 'kill "${jobs[@]}" 2>/dev/null; exit 130' INT TERM
  for job in "${jobs[@]}"; do wait "$job" || status=$?; done
  trap - INT TERM
  [ "$status" = 0 ] || fail "$command did not succeed on all hosts; see the messages above."
}

on_all_hosts() { # calls a function of tpu_host.sh, whose text is sent so that the two files always match
  local flag
  flag="--command=bash -c $(printf %q "$(<"$clone/deploy/tpu_host.sh")") tpu_host.sh $(quote "$id" "$@")"
  if [ -n "${VMS:-}" ]; then for_each_vm ssh "$flag"; else for_each_worker ssh "$NAME" "$flag"; fi
}

with_uploads() { # like on_all_hosts, but first copies the files $upload.*, which the hosts delete after use
  local files=("$upload".*)
  if [ -e "${files[0]}" ]; then
    has_unused_uploads=1
    if [ -n "${VMS:-}" ]; then for_each_vm scp "${files[@]}"; else for_each_worker scp "${files[@]}" "$NAME:"; fi
  fi
  on_all_hosts "$@"
  has_unused_uploads=
}

# gcloud takes 64 hosts at a time, and omits the rest after a failure. So the hosts answer with a line
# and not with a status, and no call waits for what a later host has yet to do.
ask_hosts() {
  on_all_hosts "$@" | tee "$scratch/answers"
  any_host_is '[a-z]+' || fail "No host answered; see the messages above, and $0 state."
}
any_host_is() { grep -Eq "^\[[^]]*\] ($1)" "$scratch/answers"; }

clean_up() {
  if [ -n "$has_unused_uploads" ] && [ -e "$upload.env" ]; then
    (on_all_hosts delete_uploads) >/dev/null 2>&1 || true
  fi
  rm -rf "$scratch"
}

# What is copied to the hosts

add_variable() ( # NAME[=VALUE]
  set +x # a trace would show the value
  umask 077
  variable=${1%%=*}
  [[ $variable =~ ^[A-Za-z_][A-Za-z0-9_]*$ ]] || refuse "--env takes NAME or NAME=VALUE, got the name '$variable'."
  if [ "$1" = "$variable" ]; then
    printenv "$variable" >/dev/null || refuse "--env $variable: your environment has no such variable; export it first."
    set -- "$variable=${!variable}"
  fi
  printf '%s\0' "$1" >>"$upload.env"
)

list_files() { # of the current folder: those that Git tracks or does not ignore
  local file git=(git) excluded=(-x '.venv*' -x __pycache__ -x .env -x '.env.*')
  for file in */pyvenv.cfg; do [ ! -e "$file" ] || excluded+=(-x "${file%/*}/"); done
  if ! git rev-parse --git-dir >/dev/null 2>&1 || git check-ignore -q "$PWD"; then
    git init -q --bare "$scratch/git" # lets Git read .gitignore outside a repository
    git+=(--git-dir="$scratch/git" --work-tree=.)
  fi
  "${git[@]}" ls-files -z --cached --others --exclude-standard "${excluded[@]}" |
    while IFS= read -rd '' file; do
      if [ -e "$file" ] || [ -L "$file" ]; then printf './%s\0' "$file"; fi # Git also lists deleted files
    done
}

pack() ( # FOLDER ARCHIVE
  CDPATH='' cd -P "$1"
  list_files >"$scratch/files"
  [ -s "$scratch/files" ] || refuse "$1 has no files to copy; give the folder of your program, and check its .gitignore."
  echo "Copying $PWD (files: $(($(tr -cd '\0' <"$scratch/files" | wc -c)))); list large data in its .gitignore."
  # Without the variable and the flag, macOS adds its own attributes of each file.
  COPYFILE_DISABLE=1 tar -czf "$2" --no-xattrs --exclude=.git --null -T "$scratch/files"
)

# The commands

create_tpus() {
  local flag spot state usual gcloud=(gcloud) nodes=(--node-id="$NAME") accelerator=${TYPE:-}
  case $accelerator in
  '') fail "TYPE is not set; export one such as TYPE=v5litepod-16." ;;
  v[234]-*) usual=tpu-ubuntu2204-base ;;
  v5litepod-*) usual=v2-alpha-tpuv5-lite ;;
  v5p-*) usual=v2-alpha-tpuv5 ;;
  v6e-*) usual=v2-alpha-tpuv6e ;;
  tpu[7-9]*) refuse "The Cloud TPU API has no $TYPE; use Compute Engine and VMS, or GKE (docs/clusters/deployment.md)." ;;
  *) [ -n "${VERSION:-}" ] || fail "VERSION is not set, and none is known for TYPE=$TYPE." ;;
  esac
  case $(tr '[:upper:]' '[:lower:]' <<<"${SPOT:-0}") in
  1 | true | t | yes | y | on | enable | enabled | spot | --spot | preemptible) spot=1 ;;
  0 | false | f | no | n | off | disable | disabled) spot= ;;
  *) refuse "SPOT must be 1 (preemptible TPUs) or 0, got '$SPOT'." ;;
  esac
  for flag; do
    case ${flag%%=*} in
    --zone) refuse "The other commands would not know of --zone; export ZONE instead." ;;
    --project) refuse "The other commands would not know of --project; export CLOUDSDK_CORE_PROJECT instead." ;;
    --topology) accelerator= ;; # gcloud takes only one of the two
    --type) [[ $flag == --type=v[234] ]] || gcloud=(gcloud alpha) ;; # only alpha knows later chips
    --autocheckpoint-enabled | --best-effort | --max-run-duration | --network-config | \
      --provisioning-model | --reservation | --workload-type) gcloud=(gcloud alpha) ;;
    esac
  done
  if [ "${SLICES:-1}" -gt 1 ]; then nodes=(--node-count="$SLICES" --node-prefix="$NAME"); fi
  "${gcloud[@]}" compute tpus queued-resources create "$NAME" ${accelerator:+"--accelerator-type=$accelerator"} \
    --runtime-version="${VERSION:-$usual}" "${nodes[@]}" ${spot:+--spot} --zone="$ZONE" "$@" && return
  # A preempted or failed request keeps its name until it is deleted.
  state=$(request_state 2>/dev/null) || exit 1
  case $state in
  SUSPEND* | FAILED) fail "The request $NAME is $state, and still has that name. Before you create it again: $0 delete" ;;
  *) exit 1 ;;
  esac
}

wait_for_tpus() {
  local state previous=
  while :; do
    state=$(request_state)
    fail_if_gone "$state"
    [ "$state" = "$previous" ] || echo "$state"
    [ "$state" != ACTIVE ] || break
    previous=$state
    sleep 10
  done
}

install_project() {
  local project='' packages=()
  while [ $# -gt 0 ]; do
    case $1 in
    --env=* | --with=* | --extra=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" ;;
    --env | --with | --extra)
      [ -n "${2:-}" ] || refuse "$1 needs a value; see $0 --help."
      case $1 in
      --env) add_variable "$2" ;;
      --with) packages+=("$2") ;;
      --extra) packages+=("--extra=$2") ;;
      esac
      shift 2
      ;;
    *)
      [[ -d $1 && -z $project ]] || refuse "install takes one existing folder, --with, --extra and --env, got '$1'."
      project=$1
      shift
      ;;
    esac
  done
  if [ "$project" -ef "$clone" ] || [ ! -e "$clone/.git" ]; then
    pack "$clone" "$upload.jdml.tar.gz"
  else
    git -C "$clone" archive --format=tar.gz --output="$upload.jdml.tar.gz" HEAD
  fi
  if [ -n "$project" ] && [ ! "$project" -ef "$clone" ]; then pack "$project" "$upload.project.tar.gz"; fi
  with_uploads install_all ${packages[@]+"${packages[@]}"}
}

run_program() {
  local seconds=${START_SECONDS:-30}
  while :; do
    case ${1:-} in
    --env=*) set -- --env "${1#*=}" "${@:2}" ;;
    --env)
      add_variable "${2:-}"
      shift 2
      ;;
    jdml) set -- -m "$@" ;;
    '') refuse "run needs a program, such as train.py, -m MODULE or jdml train." ;;
    *) break ;;
    esac
  done
  ask_hosts check_ready "$1" >/dev/null
  if any_host_is 'not ready'; then fail "$(grep -F '] not ready' "$scratch/answers")"; fi
  with_uploads start_program "$@"
  echo "Watching the first $seconds s. After Ctrl-C the program continues."
  ask_hosts report_after "$seconds" run.id
  if any_host_is 'failed|terminated'; then
    # The other hosts would keep their TPUs while they wait for the failed one.
    if any_host_is running; then stop_program TERM >/dev/null; fi
    fail "The program failed, and runs on no host. For more output: $0 last"
  fi
}

stop_program() { # SIGNAL
  local seconds=${STOP_SECONDS:-600}
  ask_hosts send_signal "$1" >/dev/null
  if ! any_host_is signaled; then
    echo 'No run is in progress.'
    return
  fi
  echo "Waiting up to $seconds s for the program to end."
  ask_hosts report_after "$seconds" run.signaled
  if any_host_is running; then
    fail "The program still runs after $seconds s, and may be saving. Repeat stop, or kill it: $0 stop --force"
  fi
}

command=${1:-}
case $command in
create | install | run | stop) ;;
state | wait | status | log | last | delete) [ $# = 1 ] || refuse "$1 takes no arguments, got '$2'; see $0 --help." ;;
*) refuse "$(sed -n '2,/^set/s/^# \{0,1\}//p' "$0")" ;;
esac
shift

read -rd '' -a vms <<<"${VMS:-}" || true # names on one line or on several
read -ra ssh_flags <<<"${SSH_FLAGS:-}"
[ -n "${VMS:-}" ] || : "${NAME:?is not set; the lines at the top of deploy/tpu.sh show all variables}"
: "${ZONE:?is not set; the lines at the top of deploy/tpu.sh show all variables}"
if [ -n "${VMS:-}" ] && [[ $command =~ ^(create|state|wait|delete)$ ]]; then
  refuse "$command is for the Cloud TPU API, but VMS names VMs of Compute Engine; use gcloud compute, or unset VMS."
fi
for setting in SLICES START_SECONDS STOP_SECONDS; do
  [[ ${!setting:-0} =~ ^[0-9]+$ ]] || refuse "$setting must be a whole number, got '${!setting}'."
done

script=$0
if [ -L "$script" ]; then script=$(readlink -f "$script"); fi
clone=$(CDPATH='' cd "$(dirname "$script")/.." && pwd)
scratch=$(mktemp -d)
id=${scratch##*/}
upload=$scratch/jdml-$id
has_unused_uploads=
trap clean_up EXIT

case $command in
create) create_tpus "$@" ;;
state) request_state ;;
wait) wait_for_tpus ;;
install) install_project "$@" ;;
run) run_program "$@" ;;
status)
  ask_hosts report
  if any_host_is 'failed|terminated|idle'; then exit 1; fi
  if any_host_is running; then exit 3; fi
  if any_host_is stopped; then exit 75; fi
  ;;
log) on_all_hosts show_log -F ;;
last) on_all_hosts show_log ;;
stop)
  case "${*:-}" in
  '')
    stop_program TERM
    if any_host_is failed; then fail "The program failed, so it may not have saved. For more output: $0 last"; fi
    ;;
  --force) stop_program KILL ;;
  *) refuse "stop takes only --force, got '$*'." ;;
  esac
  ;;
delete) tpus delete "$NAME" --force --quiet ;;
esac
