#!/usr/bin/env bash
# Runs the node of this host. A new one founds the cluster, or joins it with a token.
set -euo pipefail

# shellcheck source=deploy/helm/xsan/scripts/lib.sh
. /etc/xsan/lib.sh

readonly TOKEN=/run/token/token

is_member() { grep -qs '"numeric_id": *[1-9]' "$DATA_DIR/node.json"; }

# The founder asks too: it has to join if it has lost its directory.
fetch_token() {
    local reply
    until is_member || [ -e "$TOKEN" ]; do
        if reply=$(secret); then
            if [[ $reply =~ \""$HOST_NAME.token"\":\"([^\"]+)\" ]]; then
                base64 --decode <<<"${BASH_REMATCH[1]}" >"$TOKEN.new"
                mv "$TOKEN.new" "$TOKEN"
            elif [[ $reply != *"\"$HOST_NAME.wanted\":"* ]]; then
                patch_secret merge "{\"data\": {\"$HOST_NAME.wanted\": \"eWVz\"}}" || true
            fi
        fi
        sleep 1
    done
    until patch_secret merge "{\"data\": {\"$HOST_NAME.wanted\": null, \"$HOST_NAME.token\": null}}"; do sleep 5; done
}

# The token of an earlier start may have expired.
rm -f "$TOKEN"
if ! is_member; then (fetch_token &); fi

options=(--join-cluster)
if [ "$HOST_NAME" = "$(</etc/xsan/founder)" ]; then options=(--init-cluster "$@"); fi
config=/etc/xsan/$HOST_NAME.conf
if [ ! -e "$config" ]; then
    # A new installation does not choose a host that has got a taint since. Its replicas would be lost without a word.
    if is_member && [ -e "$DATA_DIR/data/store-0.img" ]; then
        echo "error 8: host $HOST_NAME has a store, but the chart gives it none; name all hosts with data in the value hosts" >&2
        exit 1
    fi
    config=/etc/xsan/without_disks.conf
fi

exec xsan-node "${options[@]}" --token-file "$TOKEN" --peers "$(</etc/xsan/peers)" --config "$config" \
    --cluster-id "$CLUSTER_ID" --node-id "$HOST_NAME" --data-dir "$DATA_DIR" \
    --bind-ip "$(own_address)" --bind-port "$CONTROL_PORT" --probe-address "$(with_port "$HOST_IP" "$PROBE_PORT")"
