"""`mechictl du`, `top`, `ui` and `member versions`."""

import fcntl
import http.client
import json
import os
import pty
import re
import signal
import struct
import subprocess
import termios
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import requests

import etcd_surface
import kubernetes_schema
from browser import Browser, chromium
from conftest import (
    MECHI,
    NO_ELECTIONS,
    PROGRAMS,
    READY,
    WAIT_SECONDS,
    Process,
    eventually,
    mechictl,
    needs,
    post,
    reserve_port,
    running,
    start_member,
)
from lived_in import LONG, NAMES, PODS, SCALED, deployment, lived_in, pair, put

ODD = {
    b"/odd/<img src=x onerror=alert(1)>": "<img src=x onerror=alert(1)>",
    b"/odd/\x1b[2J\n\xe2\x80\xae": r'\x1b[2J\n\u202e"',
    b"/odd/\xff\xfe": r'\xff\xfe"',
}
OLDEST = "document.querySelector('#detail .list a:last-child').dataset.id"
# What is wider than its card, or so narrow that it has a few letters to a line.
CRAMPED = """[...document.querySelectorAll('html, section, .list, .name')].filter(node => node.matches('.name')
    ? node.getBoundingClientRect().width < Math.min(100, 5 * node.textContent.length)
    : node.scrollWidth > node.clientWidth).map(node => node.textContent)"""
needs_chromium = needs("chromium", source="Debian: chromium")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to act as another user")
NOBODY = 65534


def line_for(port: int, *words: str) -> list[str | Path]:
    return [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{port}", f"--command-timeout={WAIT_SECONDS}s", *words]


def refusal(port: int, *words: str) -> str:
    ran = subprocess.run(line_for(port, *words), capture_output=True, text=True)
    assert (ran.returncode != 0, ran.stdout) == (True, "")
    return ran.stderr


def secure(port: int) -> None:
    """`app` may read /app/ and one key beside it."""
    grant = "role grant-permission app read"
    lines = f"user add root:root,user add app:app,role add app,{grant} /app/ --prefix,{grant} /other/shared"
    for line in f"{lines},user grant-role app app,auth enable".split(","):
        mechictl(port, *line.split())


@contextmanager
def ui(port: int, *flags: str) -> Iterator[Iterator[str]]:
    """Yields the links."""
    with Process(line_for(port, "ui", *flags), stdout=subprocess.PIPE, text=True) as server:
        yield map(str.strip, server.stdout)


@contextmanager
def three_members(home: Path) -> Iterator[list[tuple[int, Process]]]:
    peers = {f"m{n}": f"http://127.0.0.1:{reserve_port()}" for n in (1, 2, 3)}
    with ExitStack() as stack:
        members = []
        for name, peer in peers.items():
            port = reserve_port()
            flags = f"""--name={name} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --unsafe-no-fsync
                --initial-cluster={",".join(map("=".join, peers.items()))}"""
            members.append((port, stack.enter_context(start_member(home, port, *flags.split(), *NO_ELECTIONS))))
        for _, member in members:
            member.says(READY)
        yield members


def look(browser: Browser, name: str) -> None:
    """Checks the layout, narrow and wide. The folder MECHI_SCREENSHOTS gets pictures, light and dark."""
    for width in (390, 1280):
        browser.resize(width, 800)
        assert browser.value(CRAMPED) == [], f"{name} at {width} px"
        for scheme in ("dark", "light") if "MECHI_SCREENSHOTS" in os.environ else ():
            browser.screenshot(Path(os.environ["MECHI_SCREENSHOTS"], f"{name}-{width}-{scheme}.png"), scheme)


def version() -> str:
    return subprocess.check_output([MECHI, "--version"], text=True).split("Git SHA: mechi-")[1].split()[0]


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def test_du_adds_up_to_the_used_bytes_and_counts_for_a_user_only_its_keys(tmp_path: Path) -> None:
    with running(tmp_path, "--unsafe-no-fsync") as port:
        empty = int(post(port, "maintenance/status", "{}").json()["dbSizeInUse"])
        put(port, {b"/app/many/%04d" % n: b"v" * 100 for n in range(1_200)} | dict.fromkeys(ODD, b"x" * 5_000))
        put(port, {b"/app/many/0000": b"new", b"plain": b"v" * 900, b"/other/shared": b"", b"/other/hidden": b""})
        tree = json.loads(mechictl(port, "du", "-w", "json"))
        used = int(post(port, "maintenance/status", "{}").json()["dbSizeInUse"]) - empty
        assert (tree["keys"], tree["live_bytes"] + tree["history_bytes"]) == (1_206, used)
        assert mechictl(port, "du", "--limit=7").splitlines() == [
            "     KEYS    LIVE HISTORY  PREFIX",
            "     1206  185 kB   141 B  (all keys)",
            "     1200  169 kB   141 B    /app/",
            "     1200  169 kB   141 B      /app/many/",
            "        3   15 kB     0 B    /odd/",
            "        1  5.1 kB     0 B      /odd/<img src=x onerror=alert(1)>",
            r'        1  5.0 kB     0 B      "/odd/\x1b[2J\n\u202e"',
            r'        1  5.0 kB     0 B      "/odd/\xff\xfe"',
            "        1   933 B     0 B    plain",
            "        2    76 B     0 B    (others)",
        ]
        assert "--depth must be from 0 to 16, not 17" in refusal(port, "du", "--depth=17")
        secure(port)
        own = mechictl(port, "--user=app:app", "du", "-w", "json")
        assert (json.loads(own)["keys"], json.loads(own)["partial"]) == (1_201, True)
        mechictl(port, "--user=root:root", "put", "/other/hidden", "more")
        later = json.loads(mechictl(port, "--user=app:app", "du", "-w", "json"))
        assert later | {"revision": 0} == json.loads(own) | {"revision": 0}
        assert not re.search("hidden|odd|plain", own)
        assert "needs the role root" in refusal(port, "--user=app:app", "top", "--once")
        assert "user name is empty" in refusal(port, "du") and "user name is empty" in refusal(port, "top")


def test_the_lines_about_the_quota_name_the_five_largest_prefixes(tmp_path: Path) -> None:
    with running(tmp_path, "--quota-backend-bytes=1000000") as port:

        def largest(message: str) -> list[str]:
            log = tmp_path / f"{port}.log"
            lines = eventually(message, lambda: [line for line in log.read_text().splitlines() if message in line])
            return re.findall(r'"(.*?)" \d+ bytes', json.loads(lines[0])["largest"])

        put(port, {b"/registry/%d/%d" % (kind, n): b"v" * 3_000 * kind for kind in range(1, 8) for n in range(10)})
        assert largest("more than 80 % of the quota") == [f"/registry/{kind}/" for kind in (7, 6, 5, 4, 3)]
        assert "database space exceeded" in post(port, "kv/put", json.dumps(pair(b"k", b"v" * 200_000))).text
        assert largest("the quota is used up") == [f"/registry/{kind}/" for kind in (7, 6, 5, 4, 3)]


def test_top_names_the_client_with_a_fifth_of_the_load_among_200_behind_one_address(tmp_path: Path) -> None:
    with three_members(tmp_path) as members, ExitStack() as stack:
        clients = [http.client.HTTPConnection("127.0.0.1", members[n % 3][0]) for n in range(200)]
        for client in clients:
            client.connect()
            stack.callback(client.close)
        heavy, turns = clients.pop(), iter(range(10**9))
        top = stack.enter_context(Process(line_for(members[0][0], "top", "-wjson"), stdout=subprocess.PIPE))
        os.set_blocking(top.stdout.fileno(), False)
        printed = bytearray()
        wanted = (f"127.0.0.1:{heavy.sock.getsockname()[1]}", "/jobs/heavy/", "/jobs/heavy/key")

        def is_named() -> bool:
            for turn in (next(turns) for _ in range(50)):
                client, name = (heavy, "heavy") if turn % 5 == 0 else (clients[turn % 199], turn % 199)
                client.request("POST", "/v3/kv/put", json.dumps(pair(f"/jobs/{name}/key".encode(), b"v")))
                assert b"revision" in client.getresponse().read()
            printed.extend(top.stdout.read() or b"")
            views = [json.loads(view) for view in printed.split(b"\n")[:-1]]
            loads = [view["load"] for view in views if view["load"] and view["load"]["keys"]]
            firsts = [(load["connections"][0], load["keys"][0]) for load in loads if len(load["connections"]) == 10]
            return wanted in [(connection["name"], connection["prefix"], key["name"]) for connection, key in firsts]

        eventually(f"top names {wanted}", is_named)
        members[0][1].stop(signal.SIGKILL)
        assert re.search("without m1: .* refuses connections", mechictl(members[1][0], "top", "--once"))


def test_top_names_a_watcher_that_does_not_read_and_fits_a_small_terminal(tmp_path: Path) -> None:
    with running(tmp_path, "--unsafe-no-fsync") as port:
        line = line_for(port)
        with Process([*line, "watch", "/big/\x1b", "--rev=1"], stdout=subprocess.PIPE, text=True) as watcher:
            mechictl(port, "put", "/big/\x1b", "first")
            assert watcher.first_line() == "PUT"
            watcher.send_signal(signal.SIGSTOP)

            def lagging() -> str | None:
                for _ in range(4):
                    mechictl(port, "put", "/big/\x1b", value=b"v" * 1_000_000)
                view = mechictl(port, "top", "--once")
                return view if "BEHIND" in view else None

            view = eventually("the watcher lags", lagging)
            assert re.search(r'WATCHER\n +\d+  127.0.0.1:\d+  "/big/\\x1b"', view) and "\x1b" not in view
            near, far = pty.openpty()
            fcntl.ioctl(far, termios.TIOCSWINSZ, struct.pack("4H", 6, 40, 0, 0))
            with Process([*line, "top"], stdout=far, env={"TERM": "xterm"}):
                os.close(far)
                screen = b""
                while b"\x1b[J" not in screen:
                    screen += os.read(near, 1)
            os.close(near)
            assert screen.count(b"\n") <= 5 and b"1 of 1 members" in screen and b"BYTES/S" not in screen


def test_top_keeps_a_rare_client_for_its_window_and_leaves_itself_out(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        assert "--window must be from 2s to 60s" in refusal(port, "top", "--window=61s")
        with Process(line_for(port, "top", "--window=1m", "-wjson"), stdout=subprocess.PIPE) as top:
            loads = (json.loads(line)["load"] for line in top.stdout)
            quiet = next(load for load in loads if load["window_seconds"] >= 4)
            assert (quiet["total"]["requests_per_second"], quiet["clients"], quiet["p99_ms"]) == (0, [], None)
            first = eventually("it is seen", lambda: mechictl(port, "get", "/cron/k") or next(loads)["prefixes"])
            later = [next(loads) for _ in range(4)][-1]
            assert [row["name"] for row in first] == [row["name"] for row in later["prefixes"]] == ["/cron/"]


def test_member_versions_and_top_follow_a_swap_of_the_program_and_admit_an_unknown_one(tmp_path: Path) -> None:
    port, own = reserve_port(), version()
    with start_member(tmp_path, port, program=etcd_surface.ETCD / "etcd") as member:
        member.says("serving client traffic")
        assert re.fullmatch(r"default: etcd 3\.\d+\.\d+\n", mechictl(port, "member", "versions"))
        with ui(port) as links:
            page = requests.get(next(links), timeout=WAIT_SECONDS).url

            def shown() -> str | None:
                return requests.get(f"{page}cluster", timeout=WAIT_SECONDS).json()["members"][0]["version"]

            assert shown().startswith("etcd 3.")
            member.stop()
            with start_member(tmp_path, port, "--data-dir=fresh") as member:
                member.says("serving client traffic")
                assert eventually("it answers", shown) == own
                assert mechictl(port, "member", "versions") == f"default: {own}\n"
                assert mechictl(port, "top", "--once").splitlines()[1] == f"version {own} on default"
                mechictl(port, "member", "add", "new", "--learner", f"--peer-urls=http://127.0.0.1:{reserve_port()}")
                ran = subprocess.run(line_for(port, "member", "versions", "-wjson"), capture_output=True)
                found = [(row["version"], bool(row["error"])) for row in json.loads(ran.stdout)]
                assert (ran.returncode, found) == (1, [(None, True), (own, False)])


def test_no_own_command_prints_a_name_that_turns_the_text_around(tmp_path: Path) -> None:
    def check(port: int, lines: str) -> None:
        for line in lines.split(","):
            said = subprocess.run(
                line_for(port, *line.split()), stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            ).stdout
            assert "\u202e".encode() not in said and rb"a\u202eb" in said, line

    with running(tmp_path) as port:
        mechictl(port, "put", "/a\u202eb/k", "v")
        rule = line_for(port, "quota", "set", "/a\u202eb/", "--keys=9")
        eventually("the feature level allows a rule", lambda: subprocess.run(rule).returncode == 0)
        check(port, "ls /,du,history --prefix /,undo --all --to 1 --dry-run,get --decode --prefix /,quota list")
    # Mechi refuses such a name.
    with running(tmp_path, "--name=a\u202eb", program=etcd_surface.ETCD / "etcd") as port:
        check(port, "member versions,downgrade status,security status,migrate check,member replace other")


def test_undo_and_the_page_hide_the_same_values(tmp_path: Path) -> None:
    secrets = {
        b"/app/db-password": b"hunter",
        b"/app/TLS.key": b"hunter",
        b"/app/pem": b"hunter\n-----BEGIN EC PRIVATE KEY-----",
        b"/app/nested": b'{"hunter": "-----BEGIN PRIVATE KEY-----\\n"}',
        b"/app/manifest": b"hunter: 1\nkind: Secret",
    }
    with running(tmp_path) as port, ui(port) as links:
        put(port, secrets | {b"/app/monkey": b"harmless"})
        undo = mechictl(port, "undo", "--prefix", "/app/", "--to", "1", "--dry-run", "--values")
        assert "hunter" not in undo and "harmless" in undo
        page = requests.get(next(links), timeout=WAIT_SECONDS).url

        def text(key: bytes, more: str = "") -> str | None:
            return requests.get(f"{page}value?key={key.hex()}{more}", timeout=WAIT_SECONDS).json()["text"]

        assert all(text(key) is None and "hunter" in text(key, "&reveal=1") for key in secrets)
        assert text(b"/app/monkey") == "harmless"


def test_bash_completes_after_a_flag_with_an_address() -> None:
    def completed(line: str) -> list[str]:
        script = """source <(mechictl completion bash); COMP_LINE=$1 COMP_POINT=${#1}
            read -ra COMP_WORDS <<<"$(sed 's/[:=]/ & /g' <<<"$1")"; COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _mechictl; echo "${COMPREPLY[@]}" """
        env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
        return subprocess.check_output(["bash", "-c", script, "bash", line], env=env, text=True).split()

    assert completed("mechictl --endpoints 10.0.0.1:2379 member v") == ["versions"]
    assert completed("mechictl --endpoints=https://10.0.0.1:2379 top --wi") == ["--window"]
    assert "grant" in completed("mechictl --endpoints a:1 lease ")
    assert completed("mechictl --cacert ") == []


def test_ui_gives_nothing_without_its_token_or_to_another_origin(tmp_path: Path) -> None:
    with running(tmp_path) as port, ui(port) as links:
        link = next(links)
        origin, _ = link.rsplit("/", 1)
        assert origin.startswith("http://127.0.0.1:")

        def get(url: str, method: str = "GET", **headers: str) -> requests.Response:
            headers = {name.replace("_", "-"): value for name, value in headers.items()}
            return requests.request(method, url, headers=headers, allow_redirects=False, timeout=WAIT_SECONDS)

        assert get(link, Host="rebound.invalid").status_code == 403
        page = origin + get(link).headers["Location"]
        for refused in [
            *[
                get(url)
                for url in [link, f"{link}/", origin, f"{origin}/cluster", f"{origin}//cluster", page[:-2] + "/"]
            ],
            get(page + "cluster", "POST"),
            *[get(page, Host=host) for host in ["rebound.invalid", "127.0.0.1.rebound.invalid:80", "localhost:x"]],
            *[get(page + "cluster", Origin=other) for other in ["null", "http://127.0.0.1:1", "http://other.invalid"]],
            get(page + "app.js", Sec_Fetch_Site="same-site", Sec_Fetch_Dest="script"),
        ]:
            assert (refused.status_code, refused.text) == (403, "Open the last link that mechictl has printed.\n")
        served = get(page, Origin=origin)
        assert served.headers["Content-Security-Policy"].startswith("default-src 'none'")
        assert (served.status_code, served.headers["Referrer-Policy"]) == (200, "no-referrer")
        assert get(page + "value?key=zz").json() == {"refused": "key is not hexadecimal"}
        assert origin + get(next(links)).headers["Location"] == page
        with ui(port) as others:
            assert get(next(others)).headers["Location"] not in page


@needs_root
def test_another_local_user_gets_nothing_from_the_link_and_does_not_use_it_up(tmp_path: Path) -> None:
    def opened_by_nobody(link: str) -> str:
        _, _, address, path = link.split("/", 3)
        request = rf"GET /{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
        line = ["bash", "-c", f"exec 3<>/dev/tcp/{address.replace(':', '/')}; printf '{request}' >&3; cat <&3"]
        return subprocess.check_output(line, user=NOBODY, cwd="/", text=True)

    with running(tmp_path) as port:
        with ui(port) as links:
            link = next(links)
            refusal = opened_by_nobody(link)
            assert " 403 " in refusal and "location" not in refusal.lower() and f"--allow-uid={NOBODY}" in refusal

            page = requests.get(link, timeout=WAIT_SECONDS)
            assert page.status_code == 200 and " 403 " in opened_by_nobody(f"{page.url}cluster")
        with ui(port, f"--allow-uid={NOBODY}") as links:
            assert " 303 " in opened_by_nobody(next(links))


@needs_chromium
def test_the_page_shows_each_view_follows_changes_and_outlives_its_endpoint(tmp_path: Path, browser: Browser) -> None:
    with three_members(tmp_path) as members:
        (first, lost), (second, _), _ = members
        samples = kubernetes_schema.module("api") / "testdata/HEAD"
        pod, secret = [(samples / f"core.v1.{kind}.pb").read_bytes() for kind in ("Pod", "Secret")]
        put(first, {b"/registry/pods/web": pod, b"/moved/db": secret} | dict.fromkeys(ODD, b"<b>bold</b>\x07"))
        secure(first)
        with ui(first, "--user=root:root") as links:
            browser.open(next(links))
            browser.shows("#members", "m1", "m2", "m3", "leader", "follower", "No continuous backups")
            browser.shows("#largest", "/registry/pods/")
            reading = ["--user=app:app", "get", "/app/", "-wjson"]
            eventually("a latency is shown", lambda: mechictl(first, *reading) and "p99" in browser.text("#latency"))
            browser.press("2")
            browser.shows("#sizes", "in 5 keys", *ODD.values())
            browser.press("3")
            eventually("the client is shown", lambda: mechictl(first, *reading) and "app@" in browser.text("#users"))
            browser.press("4")
            browser.shows("#entries", "/")
            browser.press("/", *"/registry/pods/", "Enter")
            browser.shows("#entries", "web")
            browser.press("j", "Enter")
            browser.shows("#detail pre", "kind: Pod", "nodeName: nodeNameValue")
            browser.press("u")
            browser.shows("#entries", "pods/")

            browser.press("/", *"/moved/", "Enter")
            browser.click("#entries a", "db")
            browser.shows("#detail", "looks secret, and is hidden")
            assert not any("reveal" in request["url"] for request in browser.requests())
            page = browser.value("location.origin + location.pathname")
            assert requests.get(f"{page}value?key={b'/moved/db'.hex()}", timeout=WAIT_SECONDS).json()["text"] is None
            browser.click("#detail button", "Reveal")
            browser.shows("#detail pre", "kind: Secret")

            browser.press("/", *"/odd/", "Enter")
            browser.shows("#entries", *ODD.values())
            browser.click("#entries a", "\\xff")
            browser.shows("#detail pre", r"<b>bold</b>\a")
            assert browser.value("document.querySelectorAll('main img, main b').length") == 0

            mechictl(second, "--user=root:root", "put", "/odd/live", "same\nold")
            browser.click("#changes a", "/odd/live")
            lost.stop(signal.SIGKILL)
            browser.shows("#health", "2 of 3 members up")
            line = line_for(second, "--user=root:root")
            eventually("a put", lambda: subprocess.run([*line, "put", "/odd/live", "same\nnew"]).returncode == 0)
            browser.shows("#changes", "updated/odd/live")
            browser.shows("#detail", "root")
            browser.open(f"{page}#keys?key={b'/odd/live'.hex()}&base={browser.value(OLDEST)}")
            browser.shows("#detail pre > :is(del, ins)", "old\n|new\n")
            browser.press("1")
            browser.shows("#members", "m1unreachable")
            origin = page.rsplit("/", 2)[0]
            urls = [request["url"] for request in browser.requests()]
            assert urls and all(url.startswith(origin) for url in urls)

        with ui(second, "--user=app:app") as links:
            mechictl(second, "--user=root:root", "put", "/app/own", "v")
            browser.open(next(links) + "#keys")
            browser.shows("#entries", "You may not read all", "/app/")
            browser.press("f", *"OW", "Enter")
            browser.shows("#entries", "You may not read all", "/app/own")
            browser.value("document.activeElement.blur()")
            browser.press("1")
            browser.shows("main", "needs the role root", "/app/")
            assert not re.search("registry|odd|moved", browser.text("main"))
    assert browser.problems() == []


@needs_chromium
def test_the_page_shows_a_value_that_is_older_than_the_last_compaction(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path) as port, ui(port) as links:
        for line in ["put key old", "put other value", "compact 3"]:
            mechictl(port, *line.split())
        browser.open(next(links))
        browser.shows("#members", "leader")
        browser.press("4")
        browser.click("#entries a", "key")
        browser.shows("#detail pre", "old")
        mechictl(port, "put", "key", "new")
        browser.click("#detail button", "Show the change")
        browser.shows("#detail pre > :is(del, ins)", "old\n|new\n")


@needs_chromium
def test_the_page_has_the_past_folds_a_large_folder_and_copies_a_value(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, "--unsafe-no-fsync") as port, ui(port) as links:
        put(port, {b"/registry/events/%03d" % n: b"v" * 2_000 for n in range(300)} | {b"/registry/small/k": b"v"})
        for replicas in (1, 2):
            mechictl(port, "put", "/app", json.dumps({"name": "web", "replicas": replicas}))
        page = requests.get(next(links), timeout=WAIT_SECONDS).url

        eventually("it has samples", lambda: requests.get(f"{page}cluster", timeout=WAIT_SECONDS).json()["samples"][2:])
        browser.open(page)
        points = "document.querySelector('#requests polyline.good').points.length"
        assert eventually("the chart is drawn", lambda: browser.value(points)) > 3

        browser.open(f"{page}#space?prefix={b'/registry/'.hex()}")
        browser.shows("#sizes", "/registry/events/", "more", "/registry/small/")
        assert browser.value("document.querySelectorAll('#sizes tbody tr').length") == 6
        look(browser, "folded")
        browser.click("#sizes button", "more")
        browser.shows("#sizes", "Fold", "/registry/events/100")

        browser.open(f"{page}#keys?key={b'/app'.hex()}")
        browser.shows("#detail pre .field", "name|replicas")
        assert (browser.text("#detail pre .literal"), browser.text("#detail :is(del, ins)")) == ("2", "")
        look(browser, "value")
        browser.value("navigator.clipboard.writeText = async text => { window.copied = text }")
        browser.click("#detail button", "Copy")
        assert eventually("it is copied", lambda: browser.value("window.copied")) == '{"name": "web", "replicas": 2}'
    assert browser.problems() == []


@needs_chromium
def test_the_page_shows_a_lived_in_cluster_also_with_two_members_down(tmp_path: Path, browser: Browser) -> None:
    with lived_in(tmp_path) as cluster, ui(cluster.ports["m1"], *cluster.root) as links:
        browser.open(next(links))
        browser.shows("#members", "Last proven backup")
        browser.shows("#members code", "|".join([version()] * 3))
        browser.shows("#largest", "/registry/pods/")
        browser.shows("#latency .now", "no requests")
        eventually("it has a latency", lambda: cluster.ctl("get /app/config") and "p99" in browser.text("#latency"))
        assert re.fullmatch(r"[\d.,]+\|[\d.,]+\|0(\|\d\d:\d\d:\d\d){3}", browser.text("#requests .plot small"))
        look(browser, "overview")
        browser.point_at("#requests svg")
        browser.shows("#latency h2 small", "at ")
        for key, section, texts in [
            ("2", "sizes", [f"in {PODS + 6} keys"]),
            ("5", "granted", ["2 leases", cluster.lease, "/service/db/leader", "60 min"]),
            ("6", "rules", ["/registry/pods/", "90 %", "450 of 500", "/unused/*/"]),
        ]:
            browser.press(key)
            browser.shows(f"#{section}", *texts)
            look(browser, section)

        browser.press("3")
        eventually("it has a client", lambda: cluster.ctl("get /app/config") and "root@" in browser.text("#users"))
        look(browser, "users")

        browser.press("4")
        browser.shows("#found", "/")
        browser.press("f", *"web")
        browser.shows("#found", SCALED, "/registry/pods/shop/web-001", "Next page")
        browser.press(*" DEPLOY")
        eventually("one key is left", lambda: browser.text("#found a") == SCALED)
        browser.press("Enter", "Enter")
        browser.shows("#detail", "replicas: 2", "managedFields: …", "versions are compacted")
        cluster.ctl(f"put {SCALED}", deployment(5, ["kubectl", "helm"]))
        browser.shows("#detail pre", "replicas: 5")
        browser.click("#detail button", "Show the change")
        browser.shows("#detail pre > :is(del, ins)", "replicas: 5")
        assert browser.text("#detail pre > :is(del, ins)") == "  replicas: 2\n|  replicas: 5\n"
        assert browser.value("(box => box.scrollHeight <= box.clientHeight)(document.querySelector('pre'))")
        cluster.ctl("put /registry/deployments/web/new {}")
        browser.shows("#found", "/web/new")
        look(browser, "difference")
        browser.click("#detail pre button", "unchanged lines")
        browser.shows("#detail ins", "manager: kubectl")

        page = browser.value("location.origin + location.pathname")
        browser.open(f"{page}#keys?key={b'/registry/pods/kube-system/coredns'.hex()}")
        browser.shows("#detail pre", "kind: Pod", "managedFields: …\n  name: nameValue")
        browser.open(f"{page}#keys?key={LONG.encode().hex()}&filter=cert")
        browser.shows("#detail", LONG)
        cluster.ctl(f"put {LONG} new")
        browser.shows("#changes", LONG)
        look(browser, "long")
        browser.press("1")
        browser.shows("#largest", "/registry/pods/")

        leader = eventually("there is a leader", cluster.leader)
        lost = [leader, "m2" if leader == "m1" else "m1"]
        [left] = set(NAMES) - set(lost)
        for name in lost:
            cluster.members[name].stop(signal.SIGKILL)
        browser.shows("#health", "No quorum, 1 of 3 members up")
        browser.shows("#members", "Last known backup", f"{leader}unreachableunknown", f"{left}no leader{version()}")
        browser.shows("#revisions .now", "unknown")
        browser.shows("#requests", "only 1 of 3 members")
        browser.shows("#largest", "As at", "there is no quorum", "/registry/pods/")
        look(browser, "outage")
        for key, section in [("2", "sizes"), ("5", "granted"), ("6", "rules")]:
            browser.press(key)
            browser.shows(f"#{section}", "Unknown, since there is no quorum")
        with ui(cluster.ports[left], *cluster.root) as late:
            browser.open(next(late))
            browser.shows("#health", "No quorum, 1 of 3 members up")
            assert re.search("Age of the last backup unknown|Last known backup", browser.text("#members"))
        browser.open(f"{page}#keys?prefix={b'/app/'.hex()}&key={b'/app/config'.hex()}")
        browser.shows("#found", f"this is what {left} has", "config")
        browser.shows("#detail", "at rest", "Authors and times are unknown")
        look(browser, "outage-keys")

        cluster.start(*lost)
        browser.shows("#health", "3 of 3 members up")
        cluster.ctl("put /app/config again")
        browser.shows("#detail pre", "again")
        browser.click("#detail button", "Show the change")
        browser.shows("#detail pre > :is(del, ins)", "at rest\n|again\n")
        eventually("the warning is gone", lambda: "quorum" not in browser.text("main"))
    assert browser.problems() == []


@needs_chromium
def test_with_etcd_the_page_shows_what_etcd_knows_and_says_why_not_the_rest(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, program=etcd_surface.ETCD / "etcd") as port, ui(port) as links:
        assert all("it is etcd, or this" in refusal(port, command) for command in ["du", "top"])
        mechictl(port, "put", "key", "old")
        browser.open(next(links))
        browser.shows("#members", "leader", "etcd 3.")
        browser.shows("#largest, #busiest", "does not know the space", "does not know the load")
        browser.press("4")
        browser.click("#entries a", "key")
        browser.shows("#detail pre", "old")
        mechictl(port, "put", "key", "new")
        browser.click("#detail button", "Show the change")
        browser.shows("#detail pre > :is(del, ins)", "old\n|new\n")
        browser.shows("#detail", "does not know authors")
        lease = mechictl(port, "lease", "grant", "3600").split()[1]
        browser.press("5")
        browser.shows("#granted", lease)
        browser.press("6")
        browser.shows("#rules", "does not know quota rules")
    assert browser.problems() == []
