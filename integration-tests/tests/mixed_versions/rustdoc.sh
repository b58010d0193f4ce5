#!/bin/sh
# Stands in for rustdoc, and replaces a crate's root with the file at the same path in $EXAMPLES. Skips a crate that has none.
for argument; do
    shift
    case $argument in *src/lib.rs)
        argument=$EXAMPLES/$argument
        [ -e "$argument" ] || exit 0
        ;;
    esac
    set -- "$@" "$argument"
done
exec rustdoc "$@"
