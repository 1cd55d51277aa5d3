#!/bin/bash
# What deploy/tpu.sh runs on each host: tpu_host.sh ID FUNCTION [ARGUMENT...]
#
# ID identifies one call of tpu.sh, and the files that it has uploaded. A host keeps:
#
#   ~/jdml-project      the user's project
#   ~/jdml              jdml, the Python environment .venv, and:
#     install.folder    where programs start; empty until an installation has succeeded
#     run.log           the output of all runs
#     run.id, run.pid   the ID of the newest run, and the process that supervises it
#     run.offset        the size of the log when that run began
#     run.signaled      touched by stop
#     run.status        the exit status, once the program has ended
set -euo pipefail
id=$1
upload=~/jdml-$id
host=$(hostname -s)

say() { echo "[$host] $1"; } # tpu.sh reads the first word
label() { sed -u "s/^/[$host] ${1:-}/"; }
fail() {
  say "$1" >&2
  exit 1
}

delete_uploads() { rm -f "$upload".*; }

export_variables() {
  local assignment
  [ -e "$upload.env" ] || return 0
  while IFS= read -rd '' assignment; do export "${assignment?}"; done <"$upload.env"
}

run_pid() { cat ~/jdml/run.pid 2>/dev/null; }

# When a run has ended, another process may get its number; that one does not write to the log.
is_running() { [ "/proc/$(run_pid)/fd/1" -ef ~/jdml/run.log ]; }

# Earlier releases wrote no install.folder.
working_folder() { cat ~/jdml/install.folder 2>/dev/null || echo ~/jdml; }

# Installing

check_is_ours() { # FOLDER FILE, which marks a folder of this script
  if [ -e "$1/.git" ] || { [ -n "$(ls -A "$1" 2>/dev/null)" ] && [ ! -e "$1/$2" ]; }; then
    fail "$1 was not made by this script; move it away. Nothing was overwritten."
  fi
}

unpack() { # ARCHIVE FOLDER; removes files that only the previous archive had, and keeps what programs wrote
  local files
  mkdir -p "$2"
  cd "$2"
  files=$(tar -tzf "$1" --quoting-style=literal | sed 's|^\./||; \|/$|d' | LC_ALL=C sort)
  touch .copied-files
  LC_ALL=C comm -23 .copied-files - <<<"$files" | xargs -rd '\n' rm -f --
  echo "$files" >.copied-files
  tar -xzf "$1"
}

install_jdml() {
  local python=3.14 existing=--allow-existing
  if [ -e .python-version ]; then python=$(grep -Eom 1 '^3\.[0-9]+' .python-version || true); fi
  [ -e ~/jdml/constraints/python-"$python".txt ] ||
    fail "jdml has no tested packages for the Python in .python-version, $(head -n 1 .python-version); write 3.14 there."
  if [ -d ~/jdml/.venv/lib ] && [ ! -d ~/jdml/.venv/lib/python"$python" ]; then existing=--clear; fi
  # The image's Python may be too old, so uv installs one.
  curl -LsSf https://astral.sh/uv/install.sh | sh
  uv venv --directory ~/jdml "$existing" --python "$python" .venv
  uv pip install --directory ~/jdml --python .venv -c "constraints/python-$python.txt" -e '.[tpu,experiments]'
}

install_dependencies() { # [ARGUMENT OF UV...], and those of the project in the current folder
  local lock word extras=()
  if grep -qs '^\[project[].]' pyproject.toml; then set -- "$@" -r pyproject.toml; fi
  if [ -e requirements.txt ]; then set -- "$@" -r requirements.txt; fi
  # A folder of scripts may list dependencies, although it cannot be built as a package.
  if [[ -e setup.py || (-e pyproject.toml && -d src) ]] || grep -qs '^\[build-system]' pyproject.toml; then
    set -- "$@" -e .
  fi
  if [ -e uv.lock ]; then
    for word; do [[ $word != --extra=* ]] || extras+=("$word"); done
    uv export --quiet --frozen "${extras[@]}" --no-hashes --no-emit-local --no-emit-package jdml -o "$upload.lock.txt"
    set -- "$@" -c "$upload.lock.txt"
  fi
  for lock in poetry.lock pdm.lock pylock.toml Pipfile environment.yml; do
    if [ -e "$lock" ]; then say "$lock is not read; export it as requirements.txt."; fi
  done
  # Without jdml's pins, so that the project's own versions win; uv keeps all others. Naming the
  # copy of jdml keeps its bounds, and prevents uv from looking for that name in an index.
  uv pip install --python ~/jdml/.venv --no-sources-package jdml -e ~/"jdml[tpu]" "$@" ||
    fail "The installation failed; uv gives the reason above. To require jdml, write jdml or jdml[EXTRA], without a path or URL."
}

install_all() { # [ARGUMENT OF UV...]
  trap delete_uploads EXIT
  [ -e "$upload.jdml.tar.gz" ] || fail "The files did not arrive; repeat install."
  check_is_ours ~/jdml deploy/tpu.sh
  if [ -e "$upload.project.tar.gz" ]; then check_is_ours ~/jdml-project .copied-files; fi
  if is_running; then say "A run is in progress, and may import a mix of old and new files; stop it and run again."; fi
  unpack "$upload.jdml.tar.gz" ~/jdml
  : >~/jdml/install.folder
  if [ -e "$upload.project.tar.gz" ]; then
    unpack "$upload.project.tar.gz" ~/jdml-project
    find . -xtype l -printf 'The link %P points to %l, which this host lacks.\n' | label
  fi
  # Compiled modules let a program reach its own imports while run still watches it.
  export PATH=~/.local/bin:$PATH UV_COMPILE_BYTECODE=${UV_COMPILE_BYTECODE:-1}
  export_variables
  install_jdml
  if [ -e "$upload.project.tar.gz" ] || [ $# -gt 0 ]; then install_dependencies "$@"; fi
  pwd >~/jdml/install.folder
  say "installed; programs start in $PWD"
}

# Running

check_ready() { # PROGRAM, or an option of Python
  if is_running; then
    say "not ready. A run is in progress: deploy/tpu.sh stop"
  elif [ ! -x ~/jdml/.venv/bin/python ] || [ ! -d "$(working_folder)" ]; then
    say "not ready. The installation is missing or has failed: deploy/tpu.sh install FOLDER"
  elif cd "$(working_folder)" && [[ $1 != -* && ! -e $1 ]]; then
    say "not ready. $PWD has no $1; give a path within your project, or copy it: deploy/tpu.sh install FOLDER"
  else
    say ready
  fi
}

supervise() { # runs Python, forwards SIGTERM to it, and records its exit status
  ~/jdml/.venv/bin/python "$@" &
  trap 'kill -TERM $! 2>/dev/null' TERM
  while kill -0 $! 2>/dev/null; do wait $!; done # a signal interrupts wait
  wait $!
  echo $? >~/jdml/run.status
}

start_program() { # ARGUMENT OF PYTHON...
  trap delete_uploads EXIT
  cd ~/jdml
  # gcloud repeats a command when its connection breaks.
  if [ "$(cat run.id 2>/dev/null)" = "$id" ]; then return; fi
  if is_running; then fail "A run is in progress: deploy/tpu.sh stop"; fi
  # When a user's last login ends, systemd may delete their shared memory (RemoveIPC), unless they linger.
  { loginctl --no-ask-password enable-linger || sudo -n loginctl enable-linger "$(id -un)"; } 2>/dev/null ||
    say "loginctl enable-linger failed, so a data loader may lose its shared memory; set RemoveIPC=no in logind.conf."
  rm -f run.status
  echo "$id" >run.id
  if [ -s run.log ]; then echo >>run.log; fi # a killed program may have left half a line
  echo "===== Started at $(date -u '+%F %T') UTC =====" >>run.log
  wc -c <run.log >run.offset
  cd "$(working_folder)"
  ( # The user's variables may have the names of this script's.
    export PATH=~/jdml/.venv/bin:$PATH PYTHONUNBUFFERED=1
    export_variables
    # Processes that iterate over a set in different orders would trace different programs.
    export PYTHONHASHSEED=${PYTHONHASHSEED:-0}
    # setsid starts a new session, so that the run continues after the connection is closed.
    setsid bash -c "$(declare -f supervise); supervise \"\$@\"" tpu_host.sh "$@" &
    echo $! >~/jdml/run.pid
  ) >>~/jdml/run.log 2>&1 </dev/null
}

send_signal() { # TERM|KILL
  if is_running; then
    # SIGTERM must spare a loader's workers, which the last steps need; SIGKILL goes to the whole group.
    if [ "$1" = TERM ]; then kill -TERM "$(run_pid)"; else kill -KILL -- "-$(run_pid)"; fi || true
    touch ~/jdml/run.signaled
    say signaled
  else
    say idle
  fi
}

report() {
  local status
  if is_running; then
    say running
  elif [ ! -e ~/jdml/run.pid ]; then
    say "idle: no program has started"
  else
    status=$(cat ~/jdml/run.status 2>/dev/null || true)
    case $status in
    0) say "finished: exit status 0" ;;
    75) say "stopped: exit status 75; the run has saved, and the same command resumes it" ;;
    143) say "terminated: exit status 143; the signal came outside a training loop, and caused no save" ;;
    '') say "terminated: no exit status was recorded, as after stop --force or a restart of the VM" ;;
    *)
      say "failed: exit status $status"
      tail -c "+$(($(cat ~/jdml/run.offset) + 1))" ~/jdml/run.log | tail -n 20 | awk 1 | label '| '
      ;;
    esac
  fi
}

report_after() { # SECONDS FILE; waits until the program ends, or the file is that old
  while is_running && [ $(($(date +%s) - $(stat -c %Y ~/jdml/"$2"))) -lt "$1" ]; do sleep 0.2; done
  report
}

# Any host can be JAX's process 0, which prints the progress, and any host can print an error.
show_log() { tail -n 100 "$@" ~/jdml/run.log | label || true; }

"${@:2}"
