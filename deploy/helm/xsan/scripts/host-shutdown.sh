#!/usr/bin/env bash
# Stops the users of claims, and then one container of XSAN, while the host shuts down.
# The units of order-shutdown.sh run it on the host, after kubelet has stopped and before the network does.
#
#   host-shutdown.sh node|pool|files PID
#
# Without it, all containers get SIGTERM at once: from their scopes with CRI-O, else after the network has stopped.
# 1. The first of the three units ends the pods that have claims, and frees their mounts and devices.
# 2. The containers pool and files end, once their last files are closed and written.
# 3. The node ends.
#
# Every call on a claim waits while the cluster is away. So such calls run in the background, and each wait has a bound.
set -uo pipefail
shopt -s nullglob

readonly role=$1 pid=$2
readonly STATE=/run/xsan-shutdown
# The driver keeps a link to the device of each volume here.
readonly LINKS=/run/xsan-csi/devices
# TimeoutStopSec of the units must exceed the sum of all waits, which is 200 s.
readonly UNMOUNT_SECONDS=10 POD_SECONDS=60 DETACH_SECONDS=60 CONTAINER_SECONDS=35

# Waits until a command prints nothing. The arguments: the bound in seconds, the subject, and the command.
wait_for_end() {
    local deadline=$((SECONDS + $1)) left
    while left=$("${@:3}" | xargs); [ -n "$left" ]; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            echo "after $1 s, these $2 are left: $left"
            return 1
        fi
        sleep 0.2
    done
}

# Prints the names of the driver's loop devices. A link may be stale, so the device's file must confirm it.
loop_devices() {
    local link device volume file
    for link in "$LINKS"/* "$LINKS"/read-only/*; do
        device=$(readlink "$link") volume=${link##*/}
        file=$(cat "/sys/block/${device##*/}/loop/backing_file" 2>/dev/null)
        if [[ ${file% (deleted)} == */"${volume//://}" ]]; then echo "${device##*/}"; fi
    done
}

# Prints the names of the driver's NVMe devices. Their links have the form nvme:UUID:NUMBER:PATH.
nvme_devices() {
    local link kind uuid device
    for link in "$LINKS"/*; do
        IFS=: read -r kind uuid _ device < <(readlink "$link")
        if [ "$kind" = nvme ] && grep -qsxF "$uuid" "/sys/block/${device##*/}/uuid"; then echo "${device##*/}"; fi
    done
}

devices() { loop_devices; nvme_devices; }

unwritten_devices() { loop_devices; [ -e "$STATE/flushed" ] || nvme_devices; }

# Prints patterns for the lines of mountinfo that show a claim.
claim_patterns() {
    local device
    for device in $(devices); do echo "^[0-9]+ [0-9]+ $(<"/sys/block/$device/dev") "; done
    awk '/ - fuse\.xsan / && $5 ~ /\/kubernetes\.io[~\/]csi\// { print "^[0-9]+ [0-9]+ " $3 " .* - fuse\\.xsan " }' /proc/self/mountinfo
}

# A pod has no mount of a raw device. But kubelet has one that ends in the pod's id, and mounts files of that pod.
raw_pod_patterns() {
    local device
    for device in $(devices); do
        awk -v root="/$device" '$4 == root && $5 ~ /\/volumeDevices\// {
            sub(/.*\//, "", $5); print "/pods/" $5 "/containers/" }' /proc/self/mountinfo
    done
}

host_mounts() { grep -E -f "$STATE/claims" /proc/self/mountinfo | cut -d' ' -f5; }

# Prints the processes that have a claim in a mount namespace other than the host's.
users() {
    local process
    grep -lsE -f "$STATE/claims" -f "$STATE/raw-pods" /proc/[0-9]*/mountinfo | cut -d/ -f3 | while read -r process; do
        [ "/proc/$process/ns/mnt" -ef /proc/self/ns/mnt ] || echo "$process"
    done
}

# Like kubelet, this signals only the first process of each container. A second signal can make a program skip its last writes.
terminate_users() {
    local all stopping process parent
    all=" $(users | xargs) "
    stopping=$(systemctl list-jobs --full --no-legend | grep -o '[^ ]*\.scope')
    for process in $all; do
        parent=$(awk '/^PPid:/ { print $2 }' "/proc/$process/status" 2>/dev/null)
        if [[ $all == *" $parent "* ]] || grep -qsF "/${stopping:-no.scope}" "/proc/$process/cgroup"; then continue; fi
        kill -TERM "$process" 2>/dev/null
    done
}

# kubelet keeps a raw device open with a loop device of its own. The kernel detaches a busy device at its last close.
detach() {
    losetup --associated "$1" --noheadings --output NAME | xargs --no-run-if-empty losetup --detach
    sync "$1"
    losetup --detach "$1"
}

flush_nvme() {
    local device
    for device in $(nvme_devices); do sync && sync "/dev/$device" || return; done
    touch "$STATE/flushed"
}

# An NVMe device would wait for the network for ever. If the host has xsan-nvme.service, that ends all of them later.
disconnect_nvme() {
    local device path
    if systemctl --quiet is-active xsan-nvme.service; then return; fi
    for device in $(nvme_devices | head -n 1); do
        for path in "/sys/block/$device"/device/nvme*/delete_controller; do echo 1 >"$(readlink -f "$path")" & done
    done
}

release_claims() {
    local path device
    claim_patterns >"$STATE/claims"
    raw_pod_patterns >"$STATE/raw-pods"
    # Pods keep their own mounts. The containers that only follow the host's mounts lose theirs, and so are no users.
    for path in $(host_mounts); do umount --lazy --no-canonicalize --internal-only "$(printf '%b' "${path//\\/\\0}")" & done
    wait_for_end $UNMOUNT_SECONDS "mounts" host_mounts
    terminate_users
    wait_for_end $POD_SECONDS "processes of pods" users || users | xargs --no-run-if-empty kill -KILL
    for device in $(loop_devices); do detach "/dev/$device" & done
    flush_nvme &
    wait_for_end $DETACH_SECONDS "devices with unwritten data" unwritten_devices && echo "the pods with claims have ended"
    disconnect_nvme
}

server_units() {
    systemctl list-units --plain --full --no-legend --state active,deactivating 'xsan-shutdown-pool-*' 'xsan-shutdown-files-*' | cut -d' ' -f1
}

own_process() { if [ -e "/proc/$pid/exe" ]; then echo "$pid"; fi; }

# The unit also stops whenever its container ends.
[ "$(systemctl is-system-running)" = stopping ] || exit 0

# The lock is released by name, because calls in the background inherit its descriptor.
exec {lock}>"$STATE/lock"
flock "$lock"
[ -e "$STATE/claims" ] || release_claims
flock --unlock "$lock"

if [ "$role" = node ]; then wait_for_end $CONTAINER_SECONDS "units" server_units; fi
kill -TERM "$pid" 2>/dev/null
wait_for_end $CONTAINER_SECONDS "processes of the container $role" own_process
