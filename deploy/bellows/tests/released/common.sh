# Functions for the make.sh of each release, which sets $bellows, $here, $data and $work.
# shellcheck shell=bash disable=SC2154

b() { "$bellows" "$@"; }
log() { echo "make.sh: $*" >&2; }

wait_for() { # DESCRIPTION COMMAND...
  local what=$1 tries=0
  shift
  until "$@" >/dev/null 2>&1; do
    tries=$((tries + 1))
    [ $tries -lt 300 ] || { log "gave up waiting for: $what"; exit 1; }
    sleep 0.1
  done
}

end() { # PID SIGNAL
  kill "-$2" "$1" 2>/dev/null || true
  wait "$1" 2>/dev/null || true
}

# An OCI layout with one layer that holds one program.
image() { # FOLDER LABEL [ARCHITECTURE [FURTHER-CONFIG-FIELDS]]
  local blobs=$1/blobs/sha256 root=$work/root layer config manifest diff
  mkdir -p "$blobs" "$root"
  cc -Os -static -nostdlib -ffreestanding -fno-stack-protector -fno-asynchronous-unwind-tables -fno-pic -no-pie \
    -Wl,-z,noseparate-code,--build-id=none -s -o "$root/app" "$here/../app.c"
  tar --create --mtime=@0 --owner=0 --group=0 --numeric-owner --sort=name -C "$root" -f "$work/layer.tar" app
  diff=$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)
  gzip -9nf "$work/layer.tar"
  blob() { # FILE: stores it and prints its descriptor's digest and size
    local digest
    digest=$(sha256sum <"$1" | cut -d' ' -f1)
    cp "$1" "$blobs/$digest"
    echo "\"digest\":\"sha256:$digest\",\"size\":$(stat -c %s "$1")"
  }
  layer=$(blob "$work/layer.tar.gz")
  echo "{\"architecture\":\"${3:-amd64}\",\"os\":\"linux\",\"config\":{\"Entrypoint\":[\"/app\"],\"Env\":[\"FROM=image\"],\"WorkingDir\":\"/\",\"Labels\":{\"made\":\"$2\"}${4:+,$4}},\"rootfs\":{\"type\":\"layers\",\"diff_ids\":[\"sha256:$diff\"]}}" >"$work/config"
  config=$(blob "$work/config")
  echo "{\"schemaVersion\":2,\"config\":{\"mediaType\":\"application/vnd.oci.image.config.v1+json\",$config},\"layers\":[{\"mediaType\":\"application/vnd.oci.image.layer.v1.tar+gzip\",$layer}]}" >"$work/manifest"
  manifest=$(blob "$work/manifest")
  echo "{\"schemaVersion\":2,\"manifests\":[{\"mediaType\":\"application/vnd.oci.image.manifest.v1+json\",$manifest}]}" >"$1/index.json"
  echo '{"imageLayoutVersion":"1.0.0"}' >"$1/oci-layout"
}

save() { # NAME FOLDER: as data/NAME.tar.zst
  tar --create --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -C "$2" . | zstd -19 --quiet -o "$data/$1.tar.zst"
}
