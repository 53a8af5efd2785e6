#!/bin/sh
# Makes this server a node of a Bellows cluster. Run it as root. It contains a join token for one server.
set -eu
PATH=$PATH:/usr/sbin:/sbin

fail() {
    echo "error: this server cannot join: $*" >&2
    exit 1
}

machine=$(uname -m)
sha256=
# VALUES

install_packages() {
    packages=
    command -v curl >/dev/null || packages="$packages curl"
    command -v mkfs.ext4 >/dev/null || packages="$packages e2fsprogs"
    [ -e /etc/ssl/certs/ca-certificates.crt ] || [ -e /etc/pki/tls/certs/ca-bundle.crt ] || packages="$packages ca-certificates"
    [ -n "$packages" ] || return 0
    command -v apt-get >/dev/null || fail "install these packages first:$packages"
    # On a new server, automatic updates often hold the package manager's locks.
    for _ in 1 2 3 4 5 6; do
        # shellcheck disable=SC2086
        apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $packages && return
        sleep 10
    done
    fail "apt-get cannot install these packages:$packages"
}

# Sets $problem if it fails, and $may_pass if another attempt can succeed.
download_from() {
    # curl counts the lookup of a host name towards this time, and each silent name server takes 5 s.
    case ${1%:*} in
    \[*) seconds=5 ;;
    *[!0-9.]*) seconds=25 ;;
    *) seconds=5 ;;
    esac
    if ! status=$(curl --disable --silent --show-error --http2 --noproxy '*' --connect-timeout "$seconds" --speed-limit 1000 --speed-time 30 \
        --cacert "$work/authority" --connect-to "::$1" --header "@$work/header" --output "$work/bellows" --write-out '%{http_code}' \
        "https://$certificate_name$download_path$sha256" 2>"$work/error"); then
        problem=$(head -n 1 "$work/error") may_pass=yes
    elif [ "$status" != 200 ]; then
        problem=$(head -c 300 "$work/bellows")
        [ "$status" != 503 ] || may_pass=yes
    elif [ "$(sha256sum <"$work/bellows")" != "$sha256  -" ]; then
        problem="the download does not have the SHA-256 $sha256"
    else
        return 0
    fi
    return 1
}

# The private network may come up after this script has begun, and a controller serves only some downloads at a time.
download() {
    printf %s "$authority" >"$work/authority"
    printf 'Authorization: Bearer %s\n' "$token" >"$work/header"
    deadline=$(($(date +%s) + 300))
    while :; do
        may_pass=
        for controller in $controllers; do
            download_from "$controller" && return
            echo "cannot download Bellows from $controller: $problem" >&2
        done
        [ -n "$may_pass" ] && [ "$(date +%s)" -lt "$deadline" ] || fail "no controller has sent the executable"
        sleep 2
    done
}

join_cluster() {
    [ -n "$sha256" ] || fail "Bellows runs on amd64 and arm64, and not on $machine"
    [ "$(id -u)" = 0 ] || fail "run this script as root"
    install_packages
    # Some servers cannot run programs in /tmp.
    mkdir -p /var/lib/bellows
    work=$(mktemp -d /var/lib/bellows/download.XXXXXX)
    trap 'rm -rf "$work"' EXIT
    download
    chmod +x "$work/bellows"
    if ! BELLOWS_TOKEN=$token "$work/bellows" install agent --controller "${controllers%% *}" -- "$@"; then
        journalctl --no-pager --quiet --lines 10 --unit bellows-agent >&2 || echo "the agent's log cannot be read" >&2
        fail "the agent has not started"
    fi
}

# An address in brackets must not match file names. The shell may be reading this script from its input.
set -f
join_cluster "$@" </dev/null
set +f
