# shellcheck shell=bash
# Sourced by the scripts that pack a binary: asks it about itself, also where it is for another processor.

ask() { # BINARY ARGUMENT...
  local machine
  # The field e_machine of the ELF header.
  case "$(od -An -tx1 -j18 -N2 "$1")" in
    " 3e 00") machine=x86_64 ;;
    " b7 00") machine=aarch64 ;;
    *) machine="$(uname -m)" ;;
  esac
  if [ "$machine" = "$(uname -m)" ]; then
    "$@"
  elif command -v "qemu-$machine" > /dev/null; then
    "qemu-$machine" "$@"
  else
    echo "$1 is for $machine: install qemu-user, which runs it here" >&2
    return 69
  fi
}

field() { # BINARY NAME
  ask "$1" version --json | sed -n "s/.*\"$2\": *\"\([^\"]*\)\".*/\1/p"
}

# The licences demand notices with every copy, so a binary that has none gets those of this checkout.
notices() { # BINARY
  local target installer
  ask "$1" version --notices 2> /dev/null && return
  target="$(field "$1" target)"
  installer="$(dirname "${BASH_SOURCE[0]}")"
  echo "warning: $1 was built without installer/bill-of-materials; it gets the notices of this checkout" >&2
  "$installer/bill-of-materials" "$target"
  cat "$installer/../static/legal/$target.notices.txt"
}
