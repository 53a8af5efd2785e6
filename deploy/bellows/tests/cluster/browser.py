"""Opens every view and uses every action of the dashboard in Chromium. Started by dashboard.rs.

With BELLOWS_UPDATE=1 it also writes the README's screenshot, which takes three minutes more.
With BELLOWS_AXE set to the path of axe.min.js (npm package axe-core), it also checks the rules of WCAG AA.
"""
import base64
import json
import os
import re
import signal
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

BASE = "http://" + os.environ["DASHBOARD"].removeprefix("http://").rstrip("/")
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
ENTER, DOWN = "\ue007", "\ue015"
WEB = "/app?name=default/web"
SHOP = "/app?name=default/shop"
SCREENSHOT = Path(__file__).parents[4] / "docs/dashboard.png"
# Seconds, and requests per second.
LOAD = [(10, 25), (600, 5)]
SCREENSHOT_LOAD = [(15, 6), (15, 17), (15, 34), (30, 56), (15, 44), (15, 26), (30, 7), (20, 18), (600, 27)]
# Returns the elements that reach beyond the window or hide a part of their content.
CLIPPED = """return [...document.querySelectorAll("body *")].filter(one => {
    const box = one.getBoundingClientRect();
    if (!box.width || one.closest(".u-wrap, .skip, svg, input")) return false;
    return box.left < 0 || box.right > innerWidth || (getComputedStyle(one).overflowX != "visible" && one.scrollWidth > one.clientWidth);
}).map(one => one.outerHTML.slice(0, 120))"""
# Returns what the page has drawn, by the ids of the charts.
CHARTS = """return import(chartsUrl).then(({charts}) => Object.fromEntries([...charts].map(([figure, {plot}]) => [figure.id, {
    range: [plot.scales.x.min, plot.scales.x.max],
    times: plot.data[0],
    lines: Object.fromEntries(plot.series.slice(1).map((series, index) => [series.label, plot.data[index + 1]])),
    labels: plot.axes.map(axis => axis._values),
    isPainted: plot.ctx.getImageData(0, 0, plot.ctx.canvas.width, plot.ctx.canvas.height).data.some(Boolean),
}])))"""
AXE = """; return axe.run({runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"]})
    .then(result => result.violations.map(rule => [rule.id, rule.nodes[0].html, rule.nodes[0].failureSummary]))"""


def bellows(*words: str) -> str:
    return subprocess.check_output([os.environ["BELLOWS"], "-o", "json", *words], text=True)


def until(what: str, read):
    """Polls until `read` returns a true value."""
    end = time.monotonic() + 90
    while not (value := read()):
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(0.2)
    return value


class Load(threading.Thread):
    """Sends requests to the app `shop` at the given rates, until it is stopped."""

    def __init__(self, phases: list[tuple[int, int]]) -> None:
        super().__init__(daemon=True)
        self.phases = phases
        self.stopped = threading.Event()
        self.in_last_phase = threading.Event()

    def run(self) -> None:
        request = urllib.request.Request(os.environ["INGRESS"], headers={"Host": "shop.example.com"})
        due = time.monotonic()
        for index, (seconds, rate) in enumerate(self.phases):
            if index == len(self.phases) - 1:
                self.in_last_phase.set()
            for _ in range(seconds * rate):
                due += 1 / rate
                if self.stopped.wait(due - time.monotonic()):
                    return
                HTTP.open(request, timeout=60).close()


class Browser:
    """A WebDriver session."""

    def __init__(self, port: str) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        flags = ["--headless", "--disable-dev-shm-usage", "--no-proxy-server", "--window-size=1280,1500"]
        flags += ["--no-sandbox"] if os.geteuid() == 0 else []
        wanted = {"goog:chromeOptions": {"args": flags}, "timeouts": {"implicit": 5_000}}
        self.url += "/" + self.call("", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]

    def call(self, path: str, body: dict | None = None, method: str | None = None):
        data = None if body is None else json.dumps(body).encode()
        try:
            return json.load(HTTP.open(urllib.request.Request(self.url + path, data, method=method), timeout=120))["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {body}: {error.read()[:400]}") from None

    def open(self, path: str) -> None:
        self.call("/url", {"url": BASE + path})

    def wait_for(self, xpath: str) -> None:
        """Waits for an element, also while the browser replaces the page."""
        end = time.monotonic() + 60
        while True:
            try:
                self.call("/element", {"using": "xpath", "value": xpath})
                return
            except AssertionError:
                if time.monotonic() > end:
                    raise

    def script(self, script: str):
        return self.call("/execute/sync", {"script": script, "args": []})

    def press(self, keys: str) -> None:
        actions = [{"type": kind, "value": key} for key in keys for kind in ["keyDown", "keyUp"]]
        self.call("/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def point(self, selector: str, *steps: int | str) -> None:
        """Moves the pointer to each distance from the element's centre. A text is an action of its button."""
        element = self.call("/element", {"using": "css selector", "value": selector})
        move = {"type": "pointerMove", "origin": element, "y": 0}
        actions = [{"type": step, "button": 0} if isinstance(step, str) else {**move, "x": step} for step in steps]
        self.call("/actions", {"actions": [{"type": "pointer", "id": "mouse", "actions": actions}]})

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.call("/screenshot")))

    def resize(self, width: int, height: int = 1800) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": size})

    def follow(self, link: str, xpath: str = "//main//a[.='{}']") -> None:
        xpath = xpath.format(link)
        self.wait_for(xpath)
        found = f"document.evaluate({json.dumps(xpath)}, document, null, XPathResult.FIRST_ORDERED_NODE_TYPE).singleNodeValue"
        self.call("/url", {"url": self.script(f"return {found}.href")})

    def act(self, path: str, action: str, prepare: str = "") -> None:
        self.open(path)
        self.follow(action)
        self.wait_for("//form[@id='confirm']")
        self.script(prepare + "; document.querySelector('#confirm button').click()")
        self.wait_for(f"//p[contains(., 'Accepted: {action}')]")


def check_view(browser: Browser, path: str) -> None:
    browser.open(path)
    browser.wait_for("//*[@id='status'][.='live']")
    assert browser.script("return !document.getElementById('markup')"), path
    assert "‰" not in browser.script("return document.body.textContent"), path
    browser.script("document.getElementById('pause').click()")
    for width, theme in [(320, "dark"), (1280, "light")]:
        browser.resize(width)
        browser.script("document.getElementById('theme').click()")
        assert browser.script("return getComputedStyle(document.body).colorScheme") == theme
        name = path[1:].split("?")[0] or "start"
        browser.screenshot(Path(os.environ["ARTEFACTS"], f"dashboard-{name}-{theme}.png"))
        assert not (clipped := browser.script(CLIPPED)), (path, width, clipped)
        assert browser.script("return document.documentElement.scrollWidth") <= width, f"{path} is too wide"
        if axe := os.environ.get("BELLOWS_AXE"):
            violations = browser.script(Path(axe).read_text() + AXE)
            assert not violations, (path, theme, violations)


def check_charts(browser: Browser, load: Load) -> None:
    def charts():
        return browser.script(CHARTS)

    def has_scaled():
        lines = charts().get("chart-replicas", {}).get("lines")
        return lines and max(filter(None, lines["ready"]), default=0) > 1 and max(filter(None, lines["request rate ÷ target"]), default=0) > 1

    browser.open(SHOP)
    until("the first chart shows the signal and the replicas for it", has_scaled)
    load.stopped.set()
    drawn = until("three samples", lambda: (drawn := charts()) and len(drawn["chart-replicas"]["times"]) >= 3 and drawn)
    assert browser.script("return document.querySelector('figure.chart').id") == "chart-replicas"
    check_axes(drawn, {"replicas": "", "signal-0": "/s", "latency": " m?s", "requests": "/s"})
    browser.wait_for("//dt[.='Replica-hours']/../dd[contains(., 'at the peak count')]")

    area = "#chart-replicas .u-over"
    browser.point(area, -200, "pointerDown", -100, 100, "pointerUp", 0)
    zoomed = charts()["chart-replicas"]["range"]
    assert zoomed[0] > drawn["chart-replicas"]["range"][0] and charts()["chart-requests"]["range"] == zoomed
    until("a sample without requests", lambda: charts()["chart-requests"]["lines"]["all"][-1] == 0)
    later = charts()
    assert later["chart-latency"]["lines"]["p99"][-1] is None and any(later["chart-latency"]["lines"]["p99"])
    assert later["chart-replicas"]["range"] == zoomed, "an update has reset the zoom"
    tooltip = browser.script(f"return [...document.querySelectorAll('{area} .value')].filter(one => one.offsetWidth).map(one => one.textContent)")
    assert re.fullmatch(r"ready\d+", tooltip[1]) and any("÷ target" in line for line in tooltip), tooltip
    browser.point(".unzoom", 0, "pointerDown", "pointerUp")
    assert charts()["chart-replicas"]["range"][0] == later["chart-replicas"]["times"][0]
    browser.wait_for("//*[@id='revisions']//p[contains(., 'requests under this leader')]")

    browser.open(SHOP + "&tab=resources")
    drawn = until("the charts of resources", charts)
    check_axes(drawn, {"cpu": "m", "memory": " MiB"})
    # A line has a gap where a node did not report in time.
    memory = drawn["chart-memory"]["lines"]
    assert max(filter(None, memory["reserved"])) >= 32 and max(filter(None, memory["used"])) > 0


def check_axes(drawn: dict, units: dict[str, str]) -> None:
    for name, unit in units.items():
        chart = drawn[f"chart-{name}"]
        times, values = chart["labels"]
        assert chart["isPainted"] and chart["range"] == [chart["times"][0], chart["times"][-1]], (name, chart)
        assert times and all(re.fullmatch(r"\d\d:\d\d(:\d\d)?", label) for label in times), (name, times)
        assert len(values) > 1 and all(re.fullmatch(r"[\d.]+" + unit, label) for label in values), (name, values)


def write_screenshot(browser: Browser, load: Load) -> None:
    assert load.in_last_phase.wait(300)
    browser.call("/goog/cdp/execute", {"cmd": "Emulation.setScrollbarsHidden", "params": {"hidden": True}})
    browser.resize(1360, 756)
    browser.open(SHOP)
    until("the last rise", lambda: browser.script(CHARTS)["chart-replicas"]["lines"]["ready"][-4:] == [3] * 4)
    browser.point("#chart-signal-0 .u-over", 40)
    browser.screenshot(SCREENSHOT)
    browser.resize(1280)


def check_next_steps(browser: Browser) -> None:
    for command, page in [
        ("bellows logs broken", "//*[@id='lines']//p[contains(., '<b id=markup>no database')]"),
        ("bellows job logs", "//pre[contains(., 'no bucket')]"),
        ("bellows rollback released", "//h1[.='Confirm: roll back default/released']"),
    ]:
        browser.open("/")
        browser.follow(command, "//*[@id='needs-attention']//a[starts-with(., '{}')]")
        browser.wait_for(page)
    browser.open("/events?q=broken")
    browser.wait_for("//ul[count(li[contains(., 'crashed,')]) = 1]/li[contains(., 'times')]")


def check_lists(browser: Browser) -> None:
    for path, row in [
        ("/routes", "contains(., 'shop.example.com/') and contains(., 'HTTP')"),
        ("/volumes", "contains(., 'report') and contains(., 'MiB free')"),
        ("/jobs", "contains(., 'report-job') and contains(., 'failed')"),
        ("/operations", "contains(., 'secret rollout')"),
    ]:
        browser.open(path)
        browser.wait_for(f"//tbody/tr[{row}]")
    browser.open("/apps")
    browser.wait_for("//tbody/tr[1][contains(., 'trouble')]")
    for first in ["api", "web"]:
        browser.follow("App")
        browser.wait_for(f"//tbody/tr[1]/td/a[.='{first}']")
    browser.script("document.querySelector('tbody a').focus()")
    browser.press(DOWN + ENTER)
    browser.wait_for("//h1[.='App default/store']")
    browser.open("/apps")
    browser.press("/deaf" + ENTER)
    browser.wait_for("//tbody[count(tr)=1]//a[.='deaf']")


def check_tenant_picker(browser: Browser) -> None:
    bellows("quota", "set", "other", "--replicas", "5")
    bellows("quota", "set", "default", "--replicas", "500", "--memory", "100Gi")
    browser.open("/quotas")
    browser.script("document.querySelector('#tenant-picker select').value = 'default'; document.querySelector('#tenant-picker button').click()")
    browser.wait_for("//h1[.='Quota of tenant default']")
    check_view(browser, "/quotas?tenant=default")
    browser.follow("web")
    browser.follow("volumes", "//nav//a[.='{}']")
    browser.wait_for("//div[@class='heading'][contains(., 'Volumes')][contains(., 'of tenant default')]")
    bellows("quota", "rm", "default")


def check_that_updates_keep_a_selection(browser: Browser) -> None:
    browser.open("/apps?q=web")
    browser.script("getSelection().selectAllChildren(document.querySelector('tbody a'))")
    bellows("scale", "web", "4")
    browser.wait_for("//td[.='4 of 4']")
    assert browser.script("return getSelection().toString()") == "web"


def check_actions(browser: Browser, node: str) -> None:
    browser.act(WEB, "scale", "document.querySelector('[name=number]').value = 3")
    bellows("wait", "web")
    assert len(json.loads(bellows("replicas", "web"))) == 3
    for path, action in [(WEB, "restart"), (WEB, "roll back"), (node, "drain"), (node, "uncordon")]:
        browser.act(path, action)
        bellows("wait", "web")
    assert "in the dashboard" in bellows("events")
    browser.open("/")
    browser.script("document.querySelector('[action=\"/logout\"] button').click()")
    browser.wait_for("//header[contains(., 'Read-only')]")


def check_that_an_old_view_says_why(browser: Browser) -> None:
    browser.open("/pools")
    browser.wait_for("//*[@id='status'][.='live']")
    browser.script("return new Promise(resolve => updates.addEventListener('alive', () => resolve()))")
    controller = int(os.environ["CONTROLLER_PID"])
    os.kill(controller, signal.SIGSTOP)
    try:
        browser.wait_for("//*[@id='status'][contains(., 'no connection')]")
    finally:
        os.kill(controller, signal.SIGCONT)
    browser.wait_for("//*[@id='status'][.='live']")
    bellows("settings", "add", "--require-login")
    browser.open("/")
    browser.wait_for("//*[@id='status'][contains(., 'no access')]")


def check(browser: Browser) -> None:
    is_update = os.environ.get("BELLOWS_UPDATE") == "1"
    load = Load(SCREENSHOT_LOAD if is_update else LOAD)
    load.start()
    replica = json.loads(bellows("replicas", "web"))[0]
    node = f"/node?name={replica['node']}"
    browser.open(WEB)
    assert browser.script("return !document.querySelector('a[href^=\"/action\"]')"), "actions need a log-in"
    browser.call("/url", {"url": json.loads(bellows("dashboard"))["urls"][0]})
    browser.wait_for("//*[@id='needs-attention'][contains(., '<b id=markup>no database')][contains(., 'rollback released')]")
    lists = browser.script("return [...document.querySelectorAll('#lists a')].map(link => link.pathname)")
    assert len(lists) == 13, lists
    for path in [*lists, "/search?q=<b id=markup>", SHOP, SHOP + "&tab=history", "/logs?name=default/broken", node, f"/replica?name={replica['id']}"]:
        check_view(browser, path)
    if is_update:
        write_screenshot(browser, load)
    check_charts(browser, load)
    check_next_steps(browser)
    check_lists(browser)
    check_tenant_picker(browser)
    check_that_updates_keep_a_selection(browser)
    check_actions(browser, node)
    errors = [entry for entry in browser.call("/se/log", {"type": "browser"}) if entry["level"] == "SEVERE"]
    assert not errors, errors
    check_that_an_old_view_says_why(browser)


with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
    try:
        session = Browser(next(found[1] for line in driver.stdout if (found := re.search(r"successfully on port (\d+)", line))))
        try:
            check(session)
        finally:
            session.call("", method="DELETE")
    finally:
        driver.terminate()
