#!/bin/sh
# Prepares the file systems of a test host in the folder $1, inside its namespaces, and then holds those.
set -eu
mount -t tmpfs tmpfs /run
for folder in /etc /usr/local /var/lib; do
    mkdir -p "/run/upper$folder" "/run/work$folder"
    mount -t overlay overlay -o "lowerdir=$folder,upperdir=/run/upper$folder,workdir=/run/work$folder" "$folder"
done
mkdir -p /run/systemd/system /etc/systemd/system /usr/local/sbin /usr/local/bin /var/lib/bellows "$1/state"
mount --bind "$1/state" /var/lib/bellows
rm -f /etc/bellows-agent.env /usr/local/bin/bellows

# Runs the command of a unit. For the agent it waits, as systemd does for a service that notifies.
cat >/usr/local/sbin/systemctl <<'END'
#!/bin/sh
set -eu
for name; do :; done
case $1 in
restart)
    unit=/etc/systemd/system/$name.service
    settings=$(sed -n 's/^EnvironmentFile=//p' "$unit")
    unset BELLOWS_TOKEN
    [ -z "$settings" ] || while read -r line; do export "$line"; done <"$settings"
    : >"/run/$name.log"
    setsid -f sh -fc "$(sed -n 's/^ExecStart=//p' "$unit") & echo \$! >/run/$name.pid; wait; echo exited" >>"/run/$name.log" 2>&1
    grep -q '^Type=notify' "$unit" || exit 0
    until grep -q 'is ready; \|^exited$' "/run/$name.log"; do sleep 0.1; done
    grep -q 'is ready; ' "/run/$name.log"
    ;;
disable)
    grep -q '^exited$' "/run/$name.log" || kill "$(cat "/run/$name.pid")"
    until grep -q '^exited$' "/run/$name.log"; do sleep 0.1; done
    ;;
esac
END
printf '#!/bin/sh\ncat /run/bellows-agent.log\n' >/usr/local/sbin/journalctl
printf '#!/bin/sh\necho "$*" >>/run/apt-get.calls\n' >/usr/local/sbin/apt-get
chmod +x /usr/local/sbin/systemctl /usr/local/sbin/journalctl /usr/local/sbin/apt-get
ip link set lo up
echo '"ready"'
exec sleep infinity
