# shellcheck shell=bash
# Functions for all scripts: paths, checks of this machine, builds, and work directories.
# Source this file after `set -euo pipefail`.

root=$(cd "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/.." && pwd)
# Longest path of a cluster's directory in bytes. It equals WORK_PATH_MAX of tests/harness/src/cluster.rs.
readonly WORK_PATH_MAX=70
# Other selections of packages have other features, and so would be built again. The package xsan repeats all programs.
readonly WORKSPACE=(--locked --workspace --exclude=xsan)
work=
program=
programs=

# The scripts run programs from this directory, so the caller's own setting must not apply.
export CARGO_TARGET_DIR=$root/target
# With huge pages for its allocator, rustc takes 5 % less time.
export MALLOC_CONF=${MALLOC_CONF-thp:always,metadata_thp:always}
if [ -n "${XSAN_WORK_DIR:-}" ]; then
    XSAN_WORK_DIR=$(realpath -m -- "$XSAN_WORK_DIR")
    export XSAN_WORK_DIR
fi
base=${XSAN_WORK_DIR:-$root/target/work}

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# sudo's path lacks ~/.cargo/bin. Look for cargo there, and in the home of the user who called sudo.
find_cargo() {
    local home
    if command -v cargo >/dev/null; then return; fi
    for home in "${HOME:-}" "$(getent passwd "${SUDO_USER:-}" | cut -d: -f6)"; do
        if [ -n "$home" ] && [ -x "$home/.cargo/bin/cargo" ]; then
            export PATH="$home/.cargo/bin:$PATH"
            # The cargo of rustup expects its toolchains in the home of the present user.
            if [ -d "$home/.rustup" ]; then export RUSTUP_HOME=${RUSTUP_HOME:-$home/.rustup}; fi
            return
        fi
    done
}
find_cargo

# Makes a directory that this user can write. It may belong to root after a run with sudo.
need_directory() {
    mkdir -p "$1" 2>/dev/null || fail "the directory $1 cannot be made${2:+; $2}"
    [ -w "$1" ] || fail "$1 cannot be written; if a run with sudo created it: sudo chown -R $(id -un) $(printf %q "$1")${2:+; or $2}"
}

# Makes a new work directory, and sets `work`. The arguments: the start of its name, and the GiB that the run needs.
make_work_directory() {
    local other="set XSAN_WORK_DIR to another directory" mark free_mib lock
    need_directory "$base" "$other"
    # A run holds the lock of its mark while it lives. After a SIGKILL, only the mark is left.
    for mark in "$base"/*/.xsan-run; do
        if [ -O "$mark" ] && flock -n "$mark" true; then rm -rf --one-file-system "${mark%/*}"; fi
    done
    free_mib=$(df --output=avail -m "$base" | tail -n 1)
    [ "$free_mib" -ge $(($2 << 10)) ] || fail "this run needs $2 GiB, but $base has $((free_mib)) MiB; free space, or $other"
    work=$(mktemp -d "$base/$1-XXXX")
    if [ -n "${XSAN_KEEP:-}" ]; then return; fi
    exec {lock}>"$work/.lock"
    flock "$lock"
    mv "$work/.lock" "$work/.xsan-run"
}

# Runs a program in place of this subshell. It ends with the script, also after a SIGKILL.
exec_as_child() { exec setpriv --pdeathsig TERM "$@"; }

check_work_path() {
    local LC_ALL=C path=$1
    [[ $path != *%* ]] || fail "$path has a %, which QEMU does not take in the address of a socket; set XSAN_WORK_DIR to another directory"
    if [ "${#path}" -gt "$WORK_PATH_MAX" ]; then
        fail "$path has ${#path} bytes, too long for the Unix sockets in it (at most $WORK_PATH_MAX);" \
            "set XSAN_WORK_DIR to a shorter directory on a real disk"
    fi
}

# Measurements need nodes with locked buffers. The kernel limits the locked memory of all processes of a user.
# The limit does not apply to processes with CAP_IPC_LOCK (bit 14), such as those of root.
check_memlock() {
    local mib=$1 limit capabilities
    capabilities=$(sed -n 's/^CapEff:[[:space:]]*//p' /proc/self/status)
    if [ $((16#$capabilities >> 14 & 1)) -eq 1 ]; then return; fi
    ulimit -S -l "$(ulimit -H -l)"
    limit=$(ulimit -S -l)
    if [ "$limit" = unlimited ] || [ "$limit" -ge $((mib * 1024)) ]; then return; fi
    cat >&2 <<MESSAGE
${0##*/}: this run locks $mib MiB of memory, but your limit is $limit KiB. To raise it for this shell, or for every later login:
    sudo prlimit --memlock=unlimited --pid \$\$
    echo "$(id -un) - memlock unlimited" | sudo tee /etc/security/limits.d/xsan.conf
MESSAGE
    exit 1
}

# Checks the work directory and the memory limit for nodes with this many MiB of buffers, before a build.
check_machine() {
    check_work_path "$base/moves-1234/c-123456"
    check_memlock "$1"
}

# A build that is not incremental takes less processor time. For many edits, set CARGO_INCREMENTAL=1.
# So does one codegen unit for each crate. With many cores, it would leave most of them idle.
prefer_whole_builds() {
    export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
    if [[ $CARGO_INCREMENTAL == 0 && $(nproc) -le 2 ]]; then export CARGO_PROFILE_DEV_CODEGEN_UNITS=1; fi
}

# Builds the named programs as the tests do, so that those compile none of them again.
# With any example among its targets, cargo gives all dependencies the features that they have in tests.
build_for_tests() {
    need_directory "$root/target"
    "$root/tools/setup"
    prefer_whole_builds
    echo "building XSAN (the first time takes a quarter of an hour on two slow cores)"
    (cd "$root" && cargo build "${WORKSPACE[@]}" --example=errors "${@/#/--bin=}")
}

# Builds XSAN's programs and one that drives them. The arguments: MiB of the nodes' buffers, and that program.
# Simulator and fuzzer are left out, because they would enable the data plane's feature `testing`.
build_release() {
    check_machine "$1"
    need_directory "$root/target"
    "$root/tools/setup"
    echo "building XSAN (release; the first time takes some minutes)"
    (cd "$root" && cargo build --release --quiet "${WORKSPACE[@]}" --exclude=xsan-{sim,objects-sim,fuzz} \
        --bin=xsan-{node,control,data,meta,mount,libvirt,pool,cli,debug} --bin "$2")
}

# Builds xsan-data as packages have it, after build_release. Nodes then run it, with the other programs of the release.
build_dist() {
    local directory=$root/target/dist/programs
    echo "building xsan-data (dist; some minutes)"
    (cd "$root" && cargo build --profile dist --locked --quiet -p xsan-dataplane)
    mkdir -p "$directory"
    ln -f "$root"/target/release/xsan-{node,control,meta,mount,libvirt,pool,cli,debug} "$root/target/dist/xsan-data" "$directory"
    export XSAN_BIN_DIR=$directory
}

# Prints the short hash of a commit.
find_commit() {
    git -C "$root" rev-parse --short=12 --verify --quiet "$1^{commit}" || fail "there is no commit $1"
}

# Builds the programs of a commit, unless an earlier run did. Sets `programs` to their directory.
# The argument is a hash that find_commit printed.
build_commit() {
    local directory=$root/target/upgrade/$1
    programs=$directory/programs
    if [ -x "$programs/xsan-node" ]; then return; fi
    echo "building XSAN at $1 (some minutes)"
    rm -rf "$directory"
    mkdir -p "$directory/source"
    git -C "$root" archive "$1" | tar -x -C "$directory/source"
    local packages=(-p xsan-cli -p xsan-controlplane -p xsan-dataplane)
    # Up to release 0.2.0, xsan-node is a program of the package xsan-cli.
    if [ -d "$directory/source/node" ]; then packages+=(-p xsan-node); fi
    if grep -q '"xsan-meta"' "$directory/source/Cargo.lock"; then packages+=(-p xsan-meta -p xsan-mount); fi
    (cd "$directory/source" &&
        CARGO_TARGET_DIR=$directory/build cargo build --release --locked --quiet "${packages[@]}")
    mkdir -p "$programs.new"
    cp "$directory"/build/release/xsan-{node,control,data,cli} "$programs.new"
    if [ -e "$directory/build/release/xsan-meta" ]; then cp "$directory"/build/release/xsan-{meta,mount} "$programs.new"; fi
    mv "$programs.new" "$programs"
    rm -rf "$directory/build" "$directory/source"
}

# Prints the comment at the start of the calling script.
print_usage() {
    sed -n '2,/^set /{/^#/s/^# \{0,1\}//p}' "$0"
}

refuse_option() {
    echo "${0##*/}: cannot use the option $1; --help lists all" >&2
    exit 2
}

# Prints the help and exits if an argument asks for it. Scripts call this before they build anything.
help_if_asked() {
    if [[ " $* " == *" --help "* || " $* " == *" -h "* ]]; then
        print_usage
        exit 0
    fi
}

# Runs a program, given by its path in target/, in a new work directory. That is removed unless the program fails.
# `work_gib` is the space that it needs, if that is known.
# The program's nodes end with it, so nothing else needs to be stopped.
run_in_work_directory() {
    local path=$1 status=0
    shift
    make_work_directory "${path#*/xsan-}" "${work_gib:-0}"
    # libvirt runs QEMU as a user of its own, which has to reach the sockets.
    chmod 711 "$work"
    trap 'clean_up $?' EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    XSAN_KEEP=caller XSAN_WORK_DIR=$work exec_as_child "$root/target/$path" "$@" &
    program=$!
    wait "$program" || status=$?
    program=
    return "$status"
}

clean_up() {
    local status=$1
    if [ -n "$program" ]; then
        kill "$program" 2>/dev/null || true
        wait "$program" 2>/dev/null || true
    fi
    rm -f "$work/.xsan-run"
    if [ -n "${XSAN_KEEP:-}" ]; then
        echo "kept: $work"
    elif [ "$status" -eq 0 ] || [ "$status" -eq 130 ] || [ "$status" -eq 143 ]; then
        rm -rf "$work"
    # A program that ended at once, such as for a wrong option, leaves an empty directory.
    elif ! rmdir "$work" 2>/dev/null; then
        # Devices and images are large and rarely needed.
        find "$work" -type f -size +64M ! -name '*.log' -delete
        echo "the nodes' logs are kept in $work (XSAN_KEEP=1 keeps their devices, too)" >&2
    fi
}
