#!/bin/sh
# Keeps a deleted pod running while a quorum depends on it.
# Arguments: the headless service, the file with the password, and the longest wait in seconds.

service=$1
# The pod's variables keep the password from its start, which may have been rotated since.
password_file=$2
seconds=$3

wait_for_check() {
  annulus status --can-stop "$@" --pass-file "$password_file" --wait "$seconds" &
  check=$!
  while sleep 1 && kill -0 "$check" 2>/dev/null; do
    # An uninstall deletes the service, and no pod will return. The other two lookups tell that from a failure of DNS.
    if { ! getent ahosts "$service" && getent ahosts kubernetes.default && ! getent ahosts "$service"; } >/dev/null; then
      kill "$check"
      exit 0
    fi
  done
  wait "$check"
}

# Until the service no longer routes to this pod.
sleep 5
# The reservation holds other pods back until this one has its signal.
wait_for_check --reserve=60
code=$?
# An image of release 0.3.0 lacks the flag, and a user that was made for that release may lack +ring|reserve.
[ "$code" = 2 ] || exit "$code"
echo "warning: checking without a reservation" >&2
wait_for_check
