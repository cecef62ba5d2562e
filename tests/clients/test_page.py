"""The page of `mechictl ui` says nothing false, in a real browser."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import etcd_surface
from browser import Browser, chromium
from conftest import eventually, mechictl, post, running
from lived_in import pair, put
from test_inspect import look, needs_chromium, secure, ui

pytestmark = needs_chromium
ETCD = etcd_surface.ETCD / "etcd"
CHANGED = "#detail pre > :is(del, ins)"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with chromium(tmp_path_factory.mktemp("browser")) as opened:
        yield opened
        assert opened.problems() == []


def open_page(browser: Browser, links: Iterator[str]) -> str:
    browser.open(next(links))
    browser.shows("#members", "leader")
    return browser.value("location.origin + location.pathname")


def test_the_largest_prefix_is_first_and_the_sizes_come_before_the_rules(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, "--unsafe-no-fsync") as port, ui(port) as links:
        for n in range(160):
            put(port, {b"/customers/c%d/data" % n: b"v" * 60_000})
        put(port, {b"/folder%d/k" % n: b"v" * 100_000 for n in range(6)})
        for n in range(10):
            mechictl(port, "quota", "set", f"/folder{n}/", "--keys=9")
        open_page(browser, links)
        browser.shows("#largest", "/folder")
        assert browser.text("#largest tbody tr:first-child a") == "/customers/"
        browser.shows("#findings", "finds no trouble")

        browser.resize(1366, 650)
        browser.press("2")
        browser.shows("#rules", "/folder9/")
        assert browser.value("document.querySelector('#sizes tbody tr').getBoundingClientRect().bottom") < 650


def test_a_full_file_of_etcd_is_shown_with_the_doctors_steps(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, "--quota-backend-bytes=3000000", program=ETCD) as port, ui(port) as links:
        eventually("it is full", lambda: "exceeded" in post(port, "kv/put", json.dumps(pair(b"k", b"v" * 99_000))).text)
        mechictl(port, "compact", "--physical", post(port, "maintenance/status", "{}").json()["header"]["revision"])
        open_page(browser, links)
        browser.shows("#findings", "critical: nospace", "defrag")
        assert float(browser.text("#members td:last-child").removesuffix(" %")) > 80
        look(browser, "findings")


def test_a_changed_password_is_a_refused_login_and_no_outage(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, "--bcrypt-cost=4") as port:
        secure(port)
        with ui(port, "--user=app:app") as links:
            open_page(browser, links)
            mechictl(port, "--user=root:root", "user", "passwd", "app", "--interactive=false", value=b"new\n")
            browser.shows("#health", "The login is refused")
            browser.shows("#findings", "critical: login")
            assert "unreachable" not in browser.text("#members")


def test_a_value_is_shown_compared_and_copied_as_it_is_stored(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path) as port, ui(port) as links:
        page = open_page(browser, links)
        browser.value("navigator.clipboard.writeText = async text => { window.copied = text }")
        for key, old, new in [
            (b"long", '{"a":123456789012345678901}', '{"a":123456789012345678902}'),
            (b"twice", '{"a":1,"a":3}', '{"a":2,"a":3}'),
            (b"template", '{{ "a" }}\nold', '{{ "a" }}\nnew'),
        ]:
            put(port, {key: old.encode()})
            put(port, {key: new.encode()})
            browser.open(f"{page}#keys?key={key.hex()}&base=previous")
            browser.shows(CHANGED, f"{old.splitlines()[-1]}\n|{new.splitlines()[-1]}\n")
            browser.click("#detail button[data-id=copy]", "")
            eventually("it is copied", lambda new=new: browser.value("window.copied") == new)


def test_a_live_change_opens_that_change_and_keeps_the_list(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path) as port, ui(port) as links:
        mechictl(port, "put", "/a/b/key", "first")
        browser.open(f"{open_page(browser, links)}#keys?filter=key")
        browser.shows("#found", "/a/b/key")
        for value in ("second", "third"):
            mechictl(port, "put", "/a/b/key", value)
        browser.shows("#changes", "revision 3", "revision 4")

        browser.click("#changes a", "revision 3")
        browser.shows(CHANGED, "first\n|second\n")
        browser.shows("#changes", "revision 3", "revision 4")
        assert browser.value("document.getElementById('filter').value") == "key"
        browser.value("history.back()")
        browser.shows("#detail", "Choose a key")


def test_a_user_of_one_prefix_is_told_what_it_may_read(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, "--bcrypt-cost=4") as port:
        mechictl(port, "put", "/app/k", "v")
        mechictl(port, "put", "/hidden", "v", f"--lease={mechictl(port, 'lease', 'grant', '999').split()[1]}")
        secure(port)
        with ui(port, "--user=app:app") as links:
            open_page(browser, links)
            for key, section in [("4", "#changes"), ("5", "#granted")]:
                browser.press(key)
                browser.shows(section, "You may not", "the prefix /app/", "the key /other/shared")
                assert "etcdserver" not in browser.text("main")


def test_a_deletion_on_etcd_shows_the_last_value(tmp_path: Path, browser: Browser) -> None:
    with running(tmp_path, program=ETCD) as port, ui(port) as links:
        mechictl(port, "put", "key", "last words")
        browser.open(f"{open_page(browser, links)}#keys")
        browser.shows("#found", "key")
        mechictl(port, "del", "key")
        browser.click("#changes a", "deleted")
        browser.shows("#detail del", "last words")


def test_a_long_key_among_the_most_written_opens(tmp_path: Path, browser: Browser) -> None:
    key = "/long/" + "k" * 300
    with running(tmp_path) as port, ui(port) as links:
        browser.open(f"{open_page(browser, links)}#clients")
        eventually("it is listed", lambda: mechictl(port, "put", key, "its value") and key in browser.text("#written"))
        browser.click("#written a", key)
        browser.shows("#detail pre", "its value")
