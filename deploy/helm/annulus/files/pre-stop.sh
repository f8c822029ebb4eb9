#!/bin/sh
# Keeps a deleted pod running while a quorum depends on it. Arguments: the headless service, and the longest wait in seconds.

# Until the service no longer routes to this pod.
sleep 5
# The reservation holds other pods back until this one has its signal. An image of release 0.3.0 lacks the flag.
case $(annulus status --help) in
  *--reserve*) reserve=--reserve=60 ;;
  *) reserve= ;;
esac
annulus status --can-stop ${reserve:+"$reserve"} --wait "$2" &
check=$!
while sleep 1 && kill -0 "$check" 2>/dev/null; do
  # An uninstall deletes the service, and no pod will return. The other two lookups tell that from a failure of DNS.
  if { ! getent ahosts "$1" && getent ahosts kubernetes.default && ! getent ahosts "$1"; } >/dev/null; then
    kill "$check"
    exit 0
  fi
done
wait "$check"
