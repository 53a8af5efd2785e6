# shellcheck shell=sh disable=SC2154
# Installs a service that passes EC2's spot notice on to the agent. The provider appends this to the start-up script, and sets $notice_url.
cat >/usr/local/bin/bellows-spot-notice <<'END'
#!/bin/sh
# Waits for the notice at the metadata address $1. EC2 gives it two minutes before it terminates a spot instance.
ask() {
    curl --disable --silent --fail --noproxy '*' --max-time 2 "$@"
}

# The answer is 404 until there is a notice.
read_notice() {
    session=$(ask --request PUT --header 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$1/latest/api/token") &&
        ask --header "X-aws-ec2-metadata-token: $session" "$1/latest/meta-data/spot/instance-action"
}

while :; do
    if notice=$(read_notice "$1"); then
        time=$(printf %s "$notice" | sed -n 's/.*"time" *: *"\([0-9TZ:.-]*\)".*/\1/p')
        left=120
        if [ -n "$time" ] && end=$(date -d "$time" +%s); then
            left=$((end - $(date +%s)))
        fi
        [ "$left" -ge 1 ] || left=1
        echo "EC2 terminates this server in $left s"
        # The agent may be restarting, so a failure is tried again.
        bellows shutdown-notice --in "${left}s" && exit
    fi
    sleep 2
done
END
chmod 755 /usr/local/bin/bellows-spot-notice
cat >/etc/systemd/system/bellows-spot-notice.service <<END
[Unit]
Description=Passes EC2's spot notice on to the Bellows agent
After=bellows-agent.service

[Service]
ExecStart=/usr/local/bin/bellows-spot-notice $notice_url
Restart=on-failure
RestartSec=1s

[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
systemctl enable bellows-spot-notice
systemctl restart bellows-spot-notice
