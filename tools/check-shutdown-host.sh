#!/usr/bin/env bash
# The host of tools/check-shutdown, with stand-ins for its network, kubelet and container runtime.
# It runs in the container. The arguments: one of the functions, and its arguments.
set -euo pipefail

readonly KUBELET=/var/lib/kubelet SOCKET=/run/xsan-csi/csi.sock
readonly CLAIMS=(ext4 files raw) MOUNT_COUNT=5

fail() {
    echo "check-shutdown: $*" >&2
    exit 1
}

wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@" >/run/wait.log 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$* still fails: $(</run/wait.log)"
        sleep 0.5
    done
}

# Starts a container. The arguments: its name, and a command.
# CRI-O lets systemd stop its scopes at a shutdown, and runc by default does not. With cgroupfs there is no scope.
run_container() {
    local name=$1-$RANDOM scope=()
    case $RUNTIME in
    crio) scope=(systemd-run --quiet --scope --unit "crio-$name") ;;
    containerd) scope=(systemd-run --quiet --scope --unit "cri-containerd-$name" --property DefaultDependencies=no) ;;
    esac
    systemd-run --quiet --unit "shim-$name" --remain-after-exit --property DefaultDependencies=no \
        --property "StandardOutput=append:/var/log/$1.log" --setenv RUNTIME --setenv IS_ORDERED --setenv POOL \
        setsid --fork "${scope[@]}" "${@:2}"
}

# Runs in a container of XSAN. The arguments: its name, and its program.
run_server() {
    echo $$ >"/run/$1.pid"
    if [[ $1 == node || $1 == pool ]]; then
        mount --make-slave /
        mount --make-rslave $KUBELET
        umount --lazy $KUBELET
    fi
    if [[ $IS_ORDERED == true && $1 != driver ]]; then exec bash /etc/xsan/order-shutdown.sh "$@"; fi
    exec "${@:2}"
}

start_server() { run_container "$1" unshare --mount --propagation unchanged bash "$0" run_server "$@"; }

stop_server() {
    kill "$(<"/run/$1.pid")"
    wait_for test ! -e "/proc/$(<"/run/$1.pid")"
}

start_node() {
    start_server node xsan-node --init-cluster --open --cluster-id check --node-id host --config /srv/node.conf --probe-address 127.0.0.1:8081
    wait_for curl --fail --max-time 5 http://127.0.0.1:8081/readyz
}

start_containers() {
    start_node
    start_server pool xsan-pool --directory /run/xsan-csi/pools
    start_server files xsan-csi mounts
    start_server driver xsan-csi driver --socket $SOCKET --node-id host --pool "$POOL"
    wait_for xsan-csi probe --socket $SOCKET
    wait_for test -S /run/xsan-csi/mounts.sock
    wait_for mountpoint /run/xsan-csi/pools
}

stop_containers() { for name in driver files pool node; do stop_server $name; done; }

start_host() {
    local index
    for index in {0..255}; do mknod "/dev/loop$index" b 7 "$index"; done
    mkdir -p $KUBELET /run/xsan-csi/devices
    mount --bind $KUBELET $KUBELET
    mount --make-private $KUBELET
    mount --make-shared $KUBELET
    # The programs of a node reach each other through this interface.
    systemd-run --quiet --unit network --remain-after-exit --property Wants=network.target --property Before=network.target \
        --property 'ExecStop=/bin/ip link set lo down' true
    echo '{"dataplane": {"cores": 1, "file_size": "1GiB"}, "storage": {"default_replica_count": 1}}' >/srv/node.conf
    start_containers
}

# Prints a field of Protocol Buffers in hexadecimal. The arguments: its number, and its content of less than 16 KiB.
field() {
    local bytes=$((${#2} / 2))
    printf '%02x%02x%02x%s' $(($1 << 3 | 2)) $((bytes & 127 | 128)) $((bytes >> 7)) "$2"
}

text_field() { field "$1" "$(printf %s "$2" | od -An -v -tx1 | tr -d ' \n')"; }

# The arguments: a method of the driver's service Node, and its request in hexadecimal.
call() {
    printf '00%08X%s' $((${#2} / 2)) "${2^^}" | basenc --base16 --decode |
        curl --silent --http2-prior-knowledge --unix-socket $SOCKET --header 'Content-Type: application/grpc' \
            --data-binary @- --output /dev/null --dump-header /run/reply "http://localhost/csi.v1.Node/$1"
    grep -q '^grpc-status: 0' /run/reply || { cat /run/reply; return 1; }
}

# Sets `id`, `staging` and `target` of a claim, with the paths of kubelet. Its pod has the same name.
locate() {
    id=$POOL/$RUNTIME-$1 staging=$KUBELET/plugins/kubernetes.io/csi/csi.xsan/$1/globalmount
    target=$KUBELET/pods/$1/volumes/kubernetes.io~csi/$1/mount
    if [ "$1" = files ]; then id=fs:$RUNTIME; fi
    if [ "$1" = raw ]; then target=$KUBELET/plugins/kubernetes.io/csi/volumeDevices/publish/$1/$1; fi
}

publish() {
    local access
    locate "$1"
    mkdir -p "$staging" "${target%/*}"
    if [ "$1" = raw ]; then access=$(field 1 ''); else access=$(field 2 ''); fi
    wait_for call NodePublishVolume \
        "$(text_field 1 "$id")$(text_field 3 "$staging")$(text_field 4 "$target")$(field 5 "$access$(field 3 0801)")"
}

unpublish() {
    locate "$1"
    wait_for call NodeUnpublishVolume "$(text_field 1 "$id")$(text_field 2 "$target")"
    wait_for call NodeUnstageVolume "$(text_field 1 "$id")$(text_field 2 "$staging")"
}

# Runs in a pod, which has its claim in a private mount namespace. The arguments: the claim, and its path on the host.
run_pod() {
    local file=/mnt/data
    mount --bind "$KUBELET/pods/$1/containers/c" /media
    if [ "$1" = raw ]; then file=/dev/$(findmnt --noheadings --output FSROOT "$2"); else mount --bind "$2" /mnt; fi
    umount --lazy $KUBELET /run/xsan-csi/pools
    exec 3>"$file"
    head -c 4M /srv/data >&3
    trap 'echo TERM >>/media/events; is_stopping=true' TERM
    echo ready >/media/events
    until ${is_stopping:-false}; do sleep 0.1 || true; done
    sleep 2
    tail -c 4M /srv/data >&3
    # One pod does not end by itself.
    if [ "$RUNTIME/$1" = cgroupfs/ext4 ]; then sleep infinity; fi
}

start_pods() {
    local claim
    head -c 8M /dev/urandom >/srv/data
    # This device has another owner, although a stale link names it.
    install -D /srv/data "/srv/$POOL/foreign"
    ln -s "$(losetup --find --show "/srv/$POOL/foreign")" "/run/xsan-csi/devices/$POOL:stale"
    systemd-run --quiet --unit kubelet --remain-after-exit \
        --property "ExecStop=/bin/sh -c 'sleep 1; grep -c /kubernetes.io /proc/self/mountinfo >/srv/mounts-of-kubelet'" true
    for claim in "${CLAIMS[@]}"; do
        locate "$claim"
        if [ "$claim" = files ]; then xsan-cli fs create "$RUNTIME"; else xsan-cli volume create "$id" --size 64MiB; fi >/dev/null
        publish "$claim"
        # kubelet keeps a raw device open in this way.
        if [ "$claim" = raw ]; then losetup --find --show "$target" >/srv/device-of-kubelet; fi
        rm -rf "$KUBELET/pods/$claim/containers"
        mkdir -p "$KUBELET/pods/$claim/containers/c"
        run_container "$claim" unshare --pid --fork unshare --mount bash "$0" run_pod "$claim" "$target"
        wait_for grep ready "$KUBELET/pods/$claim/containers/c/events"
    done
}

has_units() { [ "$(systemctl list-units --no-legend 'xsan-shutdown-*' | wc -l)" -eq "$1" ]; }

restart_node() {
    stop_server node
    if $IS_ORDERED; then wait_for has_units 2; fi
    start_node
    if $IS_ORDERED; then wait_for has_units 3; fi
    if grep -r TERM $KUBELET/pods/*/containers; then fail "the restart has stopped pods"; fi
    [ "$(grep -c /kubernetes.io /proc/self/mountinfo)" -eq $MOUNT_COUNT ] || fail "the restart has unmounted claims"
}

verify() {
    local claim file result status=0
    [ "$(</srv/mounts-of-kubelet)" -eq $MOUNT_COUNT ] || { echo "$RUNTIME: claims were unmounted while kubelet ran"; status=1; }
    for claim in "${CLAIMS[@]}"; do
        publish "$claim"
        if [ "$claim" = raw ]; then file=$target; else file=$target/data; fi
        result=$(cmp --bytes 8M /srv/data "$file" 2>&1) || { echo "$RUNTIME: $claim has lost writes: ${result//$file/it}"; status=1; }
        result=$(grep -c TERM "$KUBELET/pods/$claim/containers/c/events") || true
        [ "$result" -eq 1 ] || { echo "$RUNTIME: the pod of $claim has got $result signals"; status=1; }
        unpublish "$claim"
    done
    return $status
}

"$@"
