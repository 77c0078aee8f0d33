# shellcheck shell=bash
# Functions for node.sh and guard.sh.
#
# A new node gets its token through a Secret:
# 1. It adds the key HOST.wanted.
# 2. The guard of a member replaces that key by HOST.token.
# 3. The node takes the token, and removes the key.

readonly ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount

with_port() {
    if [[ $1 == *:* ]]; then echo "[$1]:$2"; else echo "$1:$2"; fi
}

# The address of this host's node.
own_address() {
    cat "/etc/xsan/$HOST_NAME.address" 2>/dev/null || echo "$HOST_IP"
}

# Calls the API for the Secret, with these options of curl. Prints the reply without spaces.
secret() {
    local api
    api=https://$(with_port "$KUBERNETES_SERVICE_HOST" "$KUBERNETES_SERVICE_PORT")/api/v1
    curl --fail --silent --show-error --noproxy '*' --max-time 10 --cacert "$ACCOUNT/ca.crt" \
        --header @<(echo "Authorization: Bearer $(<"$ACCOUNT/token")") "$@" \
        "$api/namespaces/$(<"$ACCOUNT/namespace")/secrets/$JOIN_SECRET" | tr -d ' \n'
}

# Changes the Secret. The arguments: the kind of the patch, and its text. That stays out of the list of processes.
patch_secret() {
    secret --request PATCH --header "Content-Type: application/$1-patch+json" --data-binary @- <<<"$2" >/dev/null
}
