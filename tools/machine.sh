# shellcheck shell=bash
# Functions for the checks of packages: a fresh Debian in $work/root, and its boot in a container without a network.
# Source this file after lib.sh.
# shellcheck disable=SC2154

debs=("$root"/target/package/xsan_*.deb)
release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
leader=

say() { printf '%4d s  %s\n' "$SECONDS" "$*"; }
inside() { nsenter --target "$leader" --all env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"; }
refuses() { if "$@"; then fail "this should have failed: $*"; fi; }

wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@" >>"$work/log" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "this has not succeeded within 120 s: $*"
        sleep 0.5
    done
}

# Checks this host, and makes a work directory with this name. The caller's trap must call `finish`.
begin() {
    [ "$(id -u)" -eq 0 ] || fail "needs root"
    [ -f "${debs[0]}" ] || fail "target/package has no package; run tools/package first"
    mkdir -p "$base"
    work=$(mktemp -d "$base/$1-XXXX")
    touch "$work/log"
}

# Makes a root with the .deb as /srv/xsan.deb. The argument is a release of Debian.
make_root() {
    local mirror
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" "Origin: Debian" | sed -n 1p)
    debootstrap --variant=minbase --include=systemd-sysv "$1" "$work/root" "$mirror" >>"$work/log"
    cp "${debs[0]}" "$work/root/srv/xsan.deb"
}

apt_before_boot() {
    DEBIAN_FRONTEND=noninteractive chroot "$work/root" apt-get --yes --no-install-recommends "$@" >>"$work/log" 2>&1
}

find_leader() {
    local child
    for child in $(<"/proc/$program/task/$program/children"); do
        if [ "$(<"/proc/$child/comm")" = systemd ]; then leader=$child; fi
    done
    [ -n "$leader" ]
}

# The arguments are further options of systemd-nspawn.
boot() {
    local options=(--private-network --capability=CAP_IPC_LOCK --bind=/dev/fuse "$@")
    if [ -d /run/systemd/system ]; then
        options+=(--property=DeviceAllow={/dev/fuse,/dev/loop-control,block-loop}' rwm')
    else
        options+=(--keep-unit)
    fi
    systemd-nspawn --boot --register=no --console=pipe --machine="xsan-${work##*/}" --directory="$work/root" "${options[@]}" \
        </dev/null >>"$work/log" 2>&1 &
    program=$!
    wait_for find_leader
    wait_for inside systemctl is-active multi-user.target
}

power_off() {
    kill -s RTMIN+4 "$leader"
    leader=
    timeout 300 tail --pid "$program" --follow /dev/null || fail "the shutdown has not ended within 300 s"
    wait "$program" || fail "systemd-nspawn has failed"
    program=
}

finish() {
    if [[ $1 -ne 0 && -n $leader ]]; then inside journalctl --no-pager --lines=200 >"$work/journal" || true; fi
    if [ "$1" -ne 0 ]; then tail -n 20 "$work/log" >&2; fi
    clean_up "$1"
}
