# shellcheck shell=bash
# The part of tools/kubernetes that has the real sidecars. Claims, snapshots and clones are made only through kubectl.
# shellcheck disable=SC2034,SC2154

readonly APP=(kubectl --namespace app)
readonly FILES=(/raw /ext4/data /xfs/data /shared/data)

# Each image gets the name that the chart asks for.
make_sidecar_images() {
    local name
    for name in provisioner attacher resizer snapshotter metadata; do
        make_image "$XSAN_SIDECARS/csi-${name/metadata/snapshot-metadata}" \
            "registry.k8s.io/sig-storage/$(sed -n "s/^  $name: //p" "$root/deploy/helm/xsan/values.yaml")"
    done
}

# The arguments: name, access mode, and further fields of its specification.
new_claim() {
    "${APP[@]}" apply --filename - >/dev/null <<YAML
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
 spec: {accessModes: [$2], resources: {requests: {storage: 320Mi}}, $3}}
YAML
}

# The arguments: its name, and the claim if that has another one.
new_snapshot() {
    "${APP[@]}" apply --filename - >/dev/null <<YAML
---
{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: $1},
 spec: {volumeSnapshotClassName: xsan, source: {persistentVolumeClaimName: ${2:-$1}}}}
YAML
    "${APP[@]}" wait --timeout "$WAIT" --for 'jsonpath={.status.readyToUse}=true' "volumesnapshot/$1" >/dev/null
}

has_size() { [ "$(on first "$1")" -gt $((350 << 20)) ]; }
has_none() { [ -z "$(kubectl get "$1" --output name)" ]; }

check_upgrade() {
    say "tainting host-3, and upgrading from $XSAN_EARLIER_CHART"
    kubectl taint node host-3 dedicated=other:NoSchedule >/dev/null
    chart upgrade "${settings[@]}"
    kubectl rollout status --timeout "$WAIT" daemonset/xsan-node daemonset/xsan-driver deployment/xsan-controller >/dev/null
    [ "$(kubectl get "$(pod_of node 3)" --output 'jsonpath={.spec.containers[0].image}')" = "$tag" ] ||
        fail "host-3 has no new node"
    verify first "${FILES[@]}"
    "${APP[@]}" delete pod first >/dev/null
    wait_until has_no_devices
    kubectl delete pods --selector app.kubernetes.io/component=mounts >/dev/null
    kubectl wait --timeout "$WAIT" --for jsonpath='{.status.numberReady}'=3 daemonset/xsan-mounts >/dev/null
    wait_until cli cluster upgrade finish
}

check_growth() {
    local name
    say "enlarging three claims"
    for name in raw xfs shared; do
        "${APP[@]}" patch pvc $name --patch '{"spec": {"resources": {"requests": {"storage": "512Mi"}}}}' >/dev/null
    done
    "${APP[@]}" wait --timeout "$WAIT" --for 'jsonpath={.status.capacity.storage}=512Mi' pvc/{raw,xfs,shared} >/dev/null
    wait_until has_size 'blockdev --getsize64 /raw'
    for name in xfs shared; do wait_until has_size "df --block-size 1 --output=size /$name | tail -1"; done
}

check_copies() {
    say "taking snapshots, and making claims of a snapshot and of a claim"
    new_snapshot ext4
    new_snapshot shared
    on first 'echo later >/ext4/later && sync /ext4/later /ext4'
    new_claim restored ReadWriteOnce \
        'storageClassName: xsan, dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: ext4}'
    new_claim cloned ReadWriteOnce 'storageClassName: xsan, dataSource: {kind: PersistentVolumeClaim, name: ext4}'
    start_pod second 2 restored cloned shared
    verify second /{restored,cloned,shared}/data
    on second 'test ! -e /restored/later && test -e /cloned/later' || fail "a copy is of the wrong time"
}

# Prints the ranges that the sidecar's own client gets. A file stands in for DNS and kube-proxy.
list_blocks() {
    local address
    address=$(kubectl get endpointslices --selector kubernetes.io/service-name=xsan-metadata \
        --output 'jsonpath={.items[0].endpoints[?(@.conditions.ready==true)].addresses[0]}')
    echo "${address%% *} xsan-metadata.default.svc" >"$work/hosts"
    # shellcheck disable=SC2016
    unshare --mount bash -euc 'mount --bind "$work/hosts" /etc/hosts; exec "$@"' bash \
        "$XSAN_SIDECARS/snapshot-metadata-lister" -kubeconfig "$KUBECONFIG" -n app -o json \
        -service-account default -service-account-namespace app "$@" >"$work/blocks" || return
    grep -oE '"(byte_offset|size_bytes)":[0-9]+' "$work/blocks" | tr -d '"' | xargs
}

check_changed_blocks() {
    local found
    say "listing the data of a snapshot, and the changes of the next one"
    new_snapshot before raw
    on first 'dd if=/dev/urandom of=/raw bs=64K seek=1600 count=2 oflag=direct conv=fsync status=none'
    new_snapshot after raw
    if list_blocks -s before 2>"$work/refusal"; then fail "an account without rights gets the blocks"; fi
    grep -q PermissionDenied "$work/refusal" || fail "the refusal is wrong: $(<"$work/refusal")"
    "${APP[@]}" create role backup --verb get --resource volumesnapshots >/dev/null
    "${APP[@]}" create rolebinding backup --role backup --serviceaccount app:default >/dev/null
    wait_until list_blocks -s before
    found="$(list_blocks -s before), $(list_blocks -s after -p before)"
    [ "$found" = "size_bytes:$bytes, byte_offset:$((100 << 20)) size_bytes:$((128 << 10))" ] ||
        fail "the blocks are wrong: $found"
}

check_claims() {
    local bytes=$((4 << 20)) sum left
    local settings=(--set "sidecars.enabled=true,changedBlocks=true,config.dataplane.file_size=1GiB")
    kubectl apply --filename "$XSAN_SIDECARS/crd" >/dev/null
    kubectl wait --for condition=Established --filename "$XSAN_SIDECARS/crd" >/dev/null
    start snapshots "$XSAN_SIDECARS/snapshot-controller" --kubeconfig "$KUBECONFIG"
    say "helm install"
    chart_directory=${XSAN_EARLIER_CHART:-$chart_directory} chart install --wait "${settings[@]}"
    say "making four claims, and a pod"
    kubectl create namespace app >/dev/null
    wait_until "${APP[@]}" get serviceaccount default
    pods=("${APP[@]}")
    new_claim raw ReadWriteOnce 'storageClassName: xsan, volumeMode: Block'
    new_claim ext4 ReadWriteOnce 'storageClassName: xsan'
    new_claim xfs ReadWriteOnce 'storageClassName: xsan-xfs'
    new_claim shared ReadWriteMany 'storageClassName: xsan'
    start_pod first 1 raw ext4 xfs shared
    sum=$(on first "head -c $bytes /dev/urandom | tee ${FILES[*]} | sha256sum && sync ${FILES[*]}")
    if [ -n "${XSAN_EARLIER_CHART:-}" ]; then check_upgrade; else "${APP[@]}" delete pod first >/dev/null; fi
    say "starting that pod with an fsGroup"
    pod_security='fsGroup: 2000' start_pod first 1 raw ext4 xfs shared
    verify first "${FILES[@]}"
    [ "$(on first 'stat --printf "%g " /{ext4,xfs,shared}/data')" = '2000 2000 0 ' ] || fail "the groups are wrong"
    check_growth
    check_copies
    check_changed_blocks
    say "deleting the namespace"
    kubectl delete namespace app --timeout "$WAIT" >/dev/null
    wait_until has_none persistentvolumes,volumesnapshotcontents
    wait_until has_no_devices
    left=$(cli volume list && cli snapshot list && cli fs list)
    [[ $left != *pvc-* ]] || fail "these are left: $left"
    say "no volume is left"
}
