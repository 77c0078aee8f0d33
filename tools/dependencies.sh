# shellcheck shell=bash
# Keeps the compiled dependencies of the tests outside the checkout, so that a fresh clone need not build them.
# tools/test sources this file, and calls its functions in the root of the checkout.
#
# The archive holds no code of XSAN. cargo checks each restored crate as usual, so a wrong archive only costs time.

# Prints the path of the archive for this checkout. Fails if nothing is to be kept.
dependencies_archive() {
    local cache=${XSAN_CACHE-${XDG_CACHE_HOME:-${HOME:-/nonexistent}/.cache}/xsan} compiler key
    [ -n "$cache" ] && compiler=$(rustc -vV 2>/dev/null) || return 1
    # Cargo.toml has the profiles.
    key=$(cat Cargo.lock Cargo.toml | sha256sum | cut -c-16)
    echo "$cache/dependencies-$(sha256sum <<<"$compiler" | cut -c-8)-$key.tar"
}

restore_dependencies() {
    local archive
    archive=$(dependencies_archive) || return 0
    # The archive of other versions still has most crates, if the compiler is the same.
    if [ ! -e "$archive" ]; then archive=$(compgen -G "${archive%-*}-*.tar" | head -n 1) || true; fi
    if [ -e target/debug/build ] || [ ! -e "$archive" ]; then return; fi
    mkdir -p target
    if tar -x --no-same-owner -f "$archive" -C target; then
        echo "test: restored the compiled dependencies from $archive"
    else
        echo "test: $archive cannot be unpacked, so the dependencies are built again" >&2
        rm -rf target/debug/build "$archive"
    fi
}

# Replaces the archive of other versions. The POSIX format keeps the exact times of files, which cargo compares.
keep_dependencies() {
    local archive
    archive=$(dependencies_archive) || return 0
    if [ -e "$archive" ]; then return; fi
    if mkdir -p "${archive%/*}" && rm -f "${archive%/*}"/dependencies-*.tar* &&
        tar -c --format=posix -f "$archive.$$" -C target --exclude='debug/build/xsan*' debug/build &&
        mv "$archive.$$" "$archive"; then
        echo "test: kept the compiled dependencies in $archive"
    else
        echo "test: $archive cannot be written, so the next fresh clone builds the dependencies again" >&2
        rm -f "$archive.$$"
    fi
}
