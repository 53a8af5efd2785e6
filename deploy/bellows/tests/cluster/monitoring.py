"""Runs Prometheus with the shipped configuration against a cluster in trouble. Started by operators.rs."""
import json
import os
import re
import socket
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

DEPLOY = Path(__file__).parents[3]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
with socket.create_server(("127.0.0.1", 0)) as free:
    ADDRESS = f"127.0.0.1:{free.getsockname()[1]}"


def until_answered(query: str) -> None:
    """Polls until the query has a result."""
    end, last = time.monotonic() + 90, None
    while time.monotonic() < end:
        try:
            last = json.load(HTTP.open(f"http://{ADDRESS}/api/v1/query?query={urllib.parse.quote(query)}"))
            if last["data"]["result"]:
                return
        except OSError as error:
            last = error
        time.sleep(0.2)
    raise AssertionError(f"{query}: {last}")


subprocess.run(["promtool", "test", "rules", DEPLOY / "prometheus/alerts.test.yml"], check=True)
with tempfile.TemporaryDirectory() as folder:
    dashboard = os.environ["DASHBOARD"].removeprefix("http://").rstrip("/")
    config = (DEPLOY / "prometheus/prometheus.yml").read_text()
    Path(folder, "prometheus.yml").write_text(config.replace("127.0.0.1:7480", dashboard).replace(": 5s", ": 1s"))
    Path(folder, "alerts.yml").write_text(re.sub(r"for: \d+\w", "for: 0s", (DEPLOY / "prometheus/alerts.yml").read_text()))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={ADDRESS}", "--log.level=error"]
    with subprocess.Popen(["prometheus", *flags], cwd=folder) as server:
        try:
            for alert in ["CrashLoop", "FailingChecks", "NoCapacity"]:
                until_answered(f'ALERTS{{alertname="Bellows{alert}",alertstate="firing"}}')
            for metric in re.findall(r"bellows_\w+", Path(folder, "alerts.yml").read_text()):
                until_answered(metric)
            for panel in json.loads((DEPLOY / "grafana/bellows.json").read_text())["panels"]:
                for target in panel["targets"]:
                    until_answered(target["expr"].replace("$__rate_interval", "1m"))
        finally:
            server.terminate()
