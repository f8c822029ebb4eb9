#!/bin/sh
# usage: scale.sh STATEFULSET REPLICAS
# Does what `kubectl scale` does, with the pod's service account.
set -eu

account=/var/run/secrets/kubernetes.io/serviceaccount
namespace=$(cat "$account/namespace")
token=$(cat "$account/token")
host=${KUBERNETES_SERVICE_HOST:?}
case "$host" in
  *:*) host="[$host]" ;;
  *) ;;
esac

# The token goes through a pipe to keep it out of the process list.
printf 'Authorization: Bearer %s\n' "$token" |
  curl --silent --show-error --fail --max-time 30 --output /dev/null --cacert "$account/ca.crt" --header @- \
    --request PATCH --header 'Content-Type: application/merge-patch+json' --data "{\"spec\":{\"replicas\":$2}}" \
    "https://$host:${KUBERNETES_SERVICE_PORT:?}/apis/apps/v1/namespaces/$namespace/statefulsets/$1/scale"
