# shellcheck shell=bash
# The tier of each test, as filters of cargo-nextest. tools/test sources this file.
# UNIT and SECOND are remainders, so every test has a tier. A new test with nodes runs in .ci/run.

# Prints the filter for the tests with nodes whose paths begin with one of the arguments.
with_nodes() {
    local IFS='|'
    echo "(binary(=process) & test(/^($*)/))"
}

# Fails if a prefix of this file begins no test of a list. Otherwise a renamed test would change its tier unnoticed.
check_prefixes() {
    local prefix
    while read -r prefix; do
        grep -qE " $prefix" "$1" || fail "tools/tiers.sh names $prefix, but no test begins like that"
    done < <(grep -oP '/\^\(\K[^)]*' <<<"$SECOND" | tr '|' '\n')
}

NODES='(binary(=process) | binary(=harness))'

# The first tier. Pinned seeds compute for long, and use no clock.
SEEDS='(package(=xsan-sim) | package(=xsan-objects-sim) | package(=xsan-fuzz) | binary(=loom) |
    test(/^(store::tests::(relog|crash|random)|replication::tests::cluster)::/))'
UNIT="not ($NODES | $SEEDS)"
# docs/testing/README.md says which of these show each rule of docs/durability.md.
FIRST_AS_USER=$(with_nodes basics::{data_written,sectors,a_clean_stop} corruption:: faults::{timed::all_nodes,histories} \
    buckets::commands objects::no_change moves::a_volume_with start::an_outdated_store releases::data)
FIRST_AS_ROOT=$(with_nodes durability:: power:: file_commands:: files::no_change network::all_nodes_killed)
FIRST="($FIRST_AS_USER | $FIRST_AS_ROOT)"

# The slices of the long tier.
GUESTS=$(with_nodes guests::)
declare -A SLICES=(
    [guest-disks]=$(with_nodes 'guests::\w+$')
    [guest-formats]=$(with_nodes guests::{formats,exports,growth}::)
    [guest-nvme]=$(with_nodes guests::nvme::)
    [guest-server]=$(with_nodes guests::server::)
    [browser]=$(with_nodes page::{backups,daily_work,guests}::)
    [suites]=$(with_nodes files::public_suites s3::programs::)
    [soaks]=$(with_nodes age::{soak,files}:: timed::mix:: sharing::random_calls mirrors::random_commands)
    [large]=$(with_nodes {s3,snapshots}::large:: quick_start::the_playground)
)
SLICES[guest-faults]="($GUESTS - ${SLICES[guest-disks]} - ${SLICES[guest-formats]} - ${SLICES[guest-nvme]} - ${SLICES[guest-server]})"

SECOND="$NODES - $FIRST$(printf ' - %s' "${SLICES[@]}")"
# shellcheck disable=SC2034
readonly UNIT SECOND
