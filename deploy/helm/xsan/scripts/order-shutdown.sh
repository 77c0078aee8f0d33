#!/usr/bin/env bash
# Gives the host a unit that runs host-shutdown.sh before this container ends. Then runs the container's program.
#
#   order-shutdown.sh node|pool|files PROGRAM [ARGUMENT...]
#
# The container must be privileged, and share the process ids of its host.
set -euo pipefail

readonly role=$1
readonly SCRIPT=/run/xsan-shutdown/$role.sh
# systemd stops units in the reverse order. The second list has the services that contain a kubelet.
readonly AFTER='network.target network-online.target remote-fs.target containerd.service crio.service docker.service'
readonly BEFORE='kubelet.service k3s.service k3s-agent.service rke2-server.service rke2-agent.service
    k0scontroller.service k0sworker.service snap.microk8s.daemon-kubelite.service'

on_host() { timeout --kill-after 5 20 nsenter --target 1 --mount --cgroup "$@"; }

# Prints nothing with the cgroup driver cgroupfs.
own_scope() { on_host grep -E '^0:|:name=systemd:' "/proc/$$/cgroup" | grep -o '[^/]*\.scope' | tail -n 1; }

# The host gets a copy of the script, because the container's files may be missing at that time.
# The unit ends with this process. Its name is new each time, because the previous unit may still exist.
register() {
    [ "$(</proc/1/comm)" = systemd ] || { echo "the host's first process is not systemd" >&2; return 1; }
    on_host install -D -m 600 /dev/stdin "$SCRIPT.new" <"${0%/*}/host-shutdown.sh" &&
        on_host mv "$SCRIPT.new" "$SCRIPT" &&
        on_host systemd-run --quiet --collect --unit "xsan-shutdown-$role-$$" \
            --description "Shutdown order of XSAN's container $role" \
            --property "After=$AFTER $(own_scope)" --property "Before=${BEFORE//$'\n'/}" \
            --property "ExecStop=/usr/bin/env bash $SCRIPT $role $$" \
            --property TimeoutStopSec=240 --property KillMode=process \
            tail --pid $$ --follow /dev/null
}

register || echo "warning: a shutdown of this host can lose the last writes of its pods; drain the host before each shutdown" >&2
exec "${@:2}"
