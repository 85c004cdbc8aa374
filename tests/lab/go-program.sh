#!/bin/sh
# Holds an address like the Go program kube-vip: while its name is in the Lease plndr-cp-lock. That lasts 15 s,
# and is renewed every 2 s.
#   go-program.sh NAME ADDRESS
name=$1 address=$2 seen='' since=0 renewed=0

lease() { kubectl --kubeconfig /run/lab/super-admin.conf --server https://10.99.0.1:6443 --request-timeout 5s -n kube-system "$@"; }

read_lease() {
    fields=$(lease get lease plndr-cp-lock -o 'jsonpath={.metadata.resourceVersion} {.spec.leaseDurationSeconds} {.spec.holderIdentity}') || {
        printf 'apiVersion: coordination.k8s.io/v1\nkind: Lease\nmetadata: {name: plndr-cp-lock}\n' | lease create -f -
        return
    }
    # shellcheck disable=SC2086 # three words
    set -- $fields
    version=$1
    case $# in 1) seconds=0 holder='' ;; 2) seconds=$2 holder='' ;; *) seconds=$2 holder=$3 ;; esac
}

# write HOLDER SECONDS: fails if somebody else has written in the meantime.
write() {
    lease patch lease plndr-cp-lock --type merge -p "{\"metadata\": {\"resourceVersion\": \"$version\"},
        \"spec\": {\"holderIdentity\": \"$1\", \"leaseDurationSeconds\": $2, \"renewTime\": \"$(date -u +%FT%T.%6NZ)\"}}"
}

remove() { [ $renewed = 0 ] || ip address del "$address/32" dev eth0; }

trap 'remove; read_lease; [ "$holder" != "$name" ] || write "" 1; exit' TERM
while :; do
    version='' holder=''
    read_lease
    now=$(date +%s)
    [ "$version" = "$seen" ] || seen=$version since=$now
    if [ ! "$version" ]; then
        : # no answer, or the Lease is new
    elif [ ! "$holder" ] || [ "$holder" = "$name" ] || [ $((since + seconds)) -lt "$now" ]; then
        if write "$name" 15; then
            renewed=$now holder=$name
            ip address replace "$address/32" dev eth0
        fi
    fi
    # It gives up after 10 s without an answer, or if another node has the Lease.
    if [ $renewed != 0 ] && { [ $((renewed + 10)) -lt "$now" ] || [ "${holder:-$name}" != "$name" ]; }; then
        remove
        exit 1
    fi
    sleep 2 &
    wait $! # a signal ends it
done
