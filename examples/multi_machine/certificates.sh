#!/bin/sh
# Usage: certificates.sh FOLDER NAME HOST...
#
# Creates a certificate for a machine that others reach at these host names or IP addresses. Creates
# a CA first if FOLDER has none. Unless NAME is "superlink", also creates NAME.auth, the key with
# which the machine's SuperNode authenticates itself.
#
# Run it in one safe place. Copy ca.pem, NAME.pem and NAME.key to the machine. Only if it has no
# registered key yet, copy NAME.auth too, and NAME.auth.pub to the coordinator. Keep ca.key where it
# is.
set -eu
[ $# -ge 3 ] || { echo "usage: certificates.sh FOLDER NAME HOST..." >&2; exit 2; }
folder=$1 name=$2
shift 2
umask 077
mkdir -p "$folder"
cd "$folder"

if [ ! -e ca.key ]; then
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -sha256 \
        -subj "/CN=flwr-gossip CA" -addext "keyUsage=critical,keyCertSign,cRLSign" \
        -keyout ca.key -out ca.pem
fi

names=
for host in "$@"; do
    case $host in
        *:*) kind=IP ;;
        *[!0-9.]*) kind=DNS ;;
        *) kind=IP ;;
    esac
    names=$names${names:+,}$kind:$host
done

# A peer is both a server and a client, so the certificate needs both uses.
openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -sha256 -subj "/CN=$name" \
    -keyout "$name.key" -out "$name.csr"
printf '%s\n' "subjectAltName=$names" "extendedKeyUsage=serverAuth,clientAuth" \
    "basicConstraints=CA:FALSE" > "$name.ext"
openssl x509 -req -in "$name.csr" -CA ca.pem -CAkey ca.key -CAcreateserial -days 825 -sha256 \
    -extfile "$name.ext" -out "$name.pem"
rm "$name.csr" "$name.ext"
chmod 644 ca.pem "$name.pem"

# When a certificate is renewed, this key stays, because it is registered with the SuperLink.
if [ "$name" != superlink ] && [ ! -e "$name.auth" ]; then
    ssh-keygen -q -t ecdsa -b 384 -N "" -C "$name" -f "$name.auth"
    chmod 644 "$name.auth.pub"
fi
