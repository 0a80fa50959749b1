#!/bin/sh
# Installs Ringfort from the release beside this file, after checking who signed it: sudo sh install.sh [OPTIONS of ringfort install]
set -eu
machines="@MACHINES@"
machine="$(uname -m)"
name="ringfort-@RELEASE@-$machine-unknown-linux-gnu"
key="@KEY@"
here="$(cd "$(dirname "$0")" && pwd)"
fail() { echo "$1; nothing was installed" >&2; exit 1; }
case " $machines " in
    *" $machine "*) ;;
    *) fail "this release is not for $machine, only for: $machines" ;;
esac
for file in "$name.tar.gz" "$name.tar.gz.sig"; do
    [ -f "$here/$file" ] || fail "$file is missing: it belongs beside install.sh"
done
case "$(openssl version 2> /dev/null)" in
    "OpenSSL "[3-9]*) ;;
    *) fail "the signature cannot be checked without OpenSSL 3" ;;
esac
work="$(mktemp -d)"
trap 'rm -r "$work"' EXIT
printf -- '-----BEGIN PUBLIC KEY-----\n%s\n-----END PUBLIC KEY-----\n' "$key" > "$work/key.pem"
openssl pkeyutl -verify -rawin -pubin -inkey "$work/key.pem" -in "$here/$name.tar.gz" -sigfile "$here/$name.tar.gz.sig" > /dev/null 2>&1 ||
    fail "$name.tar.gz is not what the vendor signed: download it again"
tar -xzf "$here/$name.tar.gz" -C "$work" 2> /dev/null
# On a file system that is mounted noexec, no file counts as executable.
[ -x "$work/$name/ringfort" ] ||
    fail "no program may run from $(dirname "$work"), which is mounted noexec; name another directory: sudo env TMPDIR=/root sh $0"
"$work/$name/ringfort" install "$@"
