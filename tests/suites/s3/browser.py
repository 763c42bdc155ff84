"""Pages of an origin of their own, which run in Chromium and report what has happened."""

import json
import os
import signal
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import Any

from harness import PATIENCE

OPTIONS = [
    "--headless",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-crash-reporter",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    # Nothing but this machine can be reached.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    # Without it, a headless browser ends when its page has loaded.
    "--remote-debugging-port=0",
]


class Site:
    """Serves one page, and receives the reports of pages."""

    def __init__(self) -> None:
        self.html = b""
        self.reports: Queue[Any] = Queue()
        site = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.send_header("content-type", "text/html")
                self.end_headers()
                self.wfile.write(site.html)

            def do_POST(self) -> None:
                site.reports.put(json.loads(self.rfile.read(int(self.headers["content-length"]))))
                self.send_response(204)
                self.end_headers()

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.origin = f"http://127.0.0.1:{self.server.server_port}"
        Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def page(self, script: str, **given: Any) -> bytes:
        """A page that runs the body of an async function, and reports its result or its error to this site."""
        return f"""<!doctype html><meta charset="utf-8"><body><script>
            const given = {json.dumps(given)};
            const report = result => fetch("{self.origin}/report",
                {{method: "POST", mode: "no-cors", body: JSON.stringify(result)}});
            (async () => {{ {script} }})().then(report, error => report(String(error)));
            </script>""".encode()

    def visit(self, url: str, profile: Path) -> Any:
        """Opens a page from `page`, wherever it is served, and returns its report."""
        # It refuses to run as root in its sandbox.
        sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []
        command = [
            os.environ.get("CHROMIUM", "chromium"),
            *OPTIONS,
            *sandbox,
            f"--user-data-dir={profile}",
            url,
        ]
        browser = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command], stdin=subprocess.DEVNULL, start_new_session=True
        )
        try:
            return self.reports.get(timeout=PATIENCE)
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
            browser.wait()

    def run(self, script: str, profile: Path, **given: Any) -> Any:
        """Runs a script in the origin of this site."""
        self.html = self.page(script, **given)
        return self.visit(self.origin, profile)
