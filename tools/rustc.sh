#!/usr/bin/env bash
# Runs the compiler for cargo, with less optimisation where the tests gain less time from it than it takes.
# tools/test sets it as RUSTC_WORKSPACE_WRAPPER. dash would drop the variables CARGO_BIN_EXE_*, which have hyphens.

# cargo gives a library and its tests the same profile. Only the tests of the data plane compute for minutes.
readonly NONE=(-C opt-level=0 -C debug-assertions=on)

# Between the levels 0 and 1: it inlines small functions and keeps values in registers, in half the time of level 1.
readonly CLEAN_UP=sroa,early-cse,instsimplify,simplifycfg
readonly LIGHT=(
    -C no-prepopulate-passes
    -C "passes=always-inline,function($CLEAN_UP),cgscc(inline,function($CLEAN_UP,memcpyopt)),globaldce"
    -C "llvm-args=-fast-isel -inline-threshold=25 -inlinehint-threshold=100"
)

case "${CARGO_CRATE_NAME:-} $* " in
"xsan_dataplane "*) ;;
*" --test "*) set -- "$@" "${NONE[@]}" ;;
"xsan_controlplane "* | "xsan_control "* | "xsan_client "* | "xsan_trust "* | "xsan_fuzz "*) set -- "$@" "${LIGHT[@]}" ;;
esac
exec "$@"
