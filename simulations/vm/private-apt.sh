# shellcheck shell=sh
# Lets a script download Debian's packages without changing this machine's lists or installed packages. Source it.

# Sets `work` to a new folder that is deleted at exit. It is beside FOLDER and thus on the same file system, so that
# the caller can rename its result into place last, and an interrupted run can be repeated.
make_work_folder() { # FOLDER
    mkdir -p "$(dirname "$1")"
    work=$(mktemp -d "$1.XXXXXX")
    work=$(realpath "$work")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
    touch "$work/status"
}

# Runs apt-get or apt-cache with the lists and the cache in `work`. No package counts as installed, so apt also
# downloads all dependencies. Callers parse the output, so it must not be translated.
private_apt() { # PROGRAM ARGUMENT...
    program=$1
    shift
    LC_ALL=C "$program" -o Dir::State::Lists="$work/lists" -o Dir::State::Status="$work/status" -o Dir::Cache="$work/cache" \
        -o Acquire::Languages=none -o APT::Sandbox::User=root -o Debug::NoLocking=true "$@"
}
