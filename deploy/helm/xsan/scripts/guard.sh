#!/usr/bin/env bash
# Gives new nodes their tokens, through the node of this host. Each failure is logged and tried again.
set -euo pipefail

# shellcheck source=deploy/helm/xsan/scripts/lib.sh
. /etc/xsan/lib.sh

# If several guards answer a host, the removal of its key lets only the first one succeed.
admit() {
    xsan-cli --address "$(with_port "$(own_address)" "$CONTROL_PORT")" \
        token create --expires 10min --out /run/token/token >/dev/null &&
        patch_secret json "[{\"op\": \"remove\", \"path\": \"/data/$1.wanted\"},
            {\"op\": \"add\", \"path\": \"/data/$1.token\", \"value\": \"$(base64 --wrap 0 /run/token/token)\"}]" &&
        echo "$1 has got a token"
}

trap 'exit 0' TERM
while true; do
    # Only a member listens on this socket.
    if [ -S /run/xsan/control.sock ]; then
        for host in $(secret | grep -o '"[^":]*\.wanted":"' | sed 's/^"\(.*\)\.wanted.*/\1/'); do
            admit "$host" || true
            rm -f /run/token/token
        done
    fi
    sleep 5 &
    wait $!
done
