"""Drives the Chromium on PATH over its DevTools pipe."""

import base64
import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from conftest import WAIT_SECONDS, Process, eventually

FLAGS = """--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync --hide-scrollbars --remote-debugging-pipe"""


class Browser:
    def __init__(self, process: Process) -> None:
        self.process, self.unread, self.calls, self.session = process, b"", 0, {}
        self.events: list[Any] = []
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ["Runtime", "Log", "Network"]:
            self.call(f"{domain}.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.resize(1280, 800)

    def call(self, method: str, **params: Any) -> Any:
        self.calls += 1
        request = {"id": self.calls, "method": method, "params": params} | self.session
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self.unread:
                assert select.select([self.process.stdout], [], [], WAIT_SECONDS)[0], f"{method} is answered"
                chunk = self.process.stdout.read(1 << 20)
                assert chunk, "Chromium has ended"
                self.unread += chunk
            text, self.unread = self.unread.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self.calls:
                return message.get("result", {})
            self.events.append(message)

    def open(self, url: str) -> None:
        self.call("Page.navigate", url=url)

    def value(self, script: str) -> Any:
        """None if the script fails, as it may while a page loads."""
        done = self.call("Runtime.evaluate", expression=f"try {{ {script} }} catch {{}}", returnByValue=True)
        return done.get("result", {}).get("value")

    def text(self, selector: str) -> str:
        return self.value(f"[...document.querySelectorAll({selector!r})].map(n => n.textContent).join('|')") or ""

    def shows(self, selector: str, *texts: str) -> None:
        eventually(
            lambda: f"{selector} shows {texts}: {self.text('main')!r}, {self.problems()}",
            lambda: all(text in self.text(selector) for text in texts),
        )

    def press(self, *keys: str) -> None:
        for key in keys:
            text = {"Enter": "\r"}.get(key, key)
            self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, windowsVirtualKeyCode=ord(text))
            self.call("Input.dispatchKeyEvent", type="keyUp", key=key)

    def click(self, selector: str, text: str) -> None:
        found = f"[...document.querySelectorAll({selector!r})].find(n => n.textContent.includes({text!r}))"
        eventually(f"{selector} has {text}", lambda: self.value(f"{found}.click(); true"))

    def point_at(self, selector: str) -> None:
        box = self.value(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
        self.call("Input.dispatchMouseEvent", type="mouseMoved", x=box["right"] - 2, y=box["top"] + 2)

    def resize(self, width: int, height: int) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def screenshot(self, file: Path, scheme: str) -> None:
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
        whole = self.call("Page.getLayoutMetrics")["cssContentSize"] | {"scale": 1}
        shot = self.call("Page.captureScreenshot", clip=whole, captureBeyondViewport=True)
        file.write_bytes(base64.b64decode(shot["data"]))

    def requests(self) -> list[Any]:
        return [event["params"]["request"] for event in self.events if event["method"] == "Network.requestWillBeSent"]

    def problems(self) -> list[Any]:
        """Exceptions of scripts, and violations of the page's policy."""
        thrown = [event["params"] for event in self.events if event["method"] == "Runtime.exceptionThrown"]
        logged = [event["params"]["entry"] for event in self.events if event["method"] == "Log.entryAdded"]
        return thrown + [entry for entry in logged if entry["level"] == "error" and entry["source"] != "network"]


@contextmanager
def chromium(home: Path) -> Iterator[Browser]:
    flags = [*FLAGS.split(), f"--user-data-dir={home}/chromium", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    line = ["sh", "-c", f'exec chromium "$@" 3<&0 4>&1 </dev/null >{home}/chromium.log 2>&1', "sh", *flags]
    with Process(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, process_group=0) as process:
        try:
            yield Browser(process)
        finally:
            os.killpg(process.pid, signal.SIGKILL)
