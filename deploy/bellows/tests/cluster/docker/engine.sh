#!/usr/bin/env bash
# engine.sh FOLDER: runs Docker with all its files in FOLDER until SIGTERM. Needs a mount namespace of its own.
set -euo pipefail
cgroup=docker-test-$$
mount -t tmpfs tmpfs /run

# The build of conda-forge does not know its own version, and Compose asks for it.
mkdir -p "$1/client/cli-plugins"
cat >"$1/client/cli-plugins/docker-buildx" <<'END'
#!/bin/sh
[ "$1" = docker-cli-plugin-metadata ] || exec docker-buildx "$@"
echo '{"SchemaVersion": "0.1.0", "Vendor": "Docker Inc.", "Version": "v0.34.1"}'
END
chmod +x "$1/client/cli-plugins/docker-buildx"

dockerd --data-root "$1/data" --exec-root "$1/exec" --host "unix://$1/socket" --pidfile "$1/pid" \
    --storage-driver overlay2 --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/$cgroup" &
trap 'kill $!' TERM
wait $! || wait $! || true
find /sys/fs/cgroup -depth -type d \( -name "$cgroup" -o -path "*/$cgroup/*" \) -delete
