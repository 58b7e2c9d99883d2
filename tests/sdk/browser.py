#!/usr/bin/env python3
"""Calls APIs from a page at https://app.example.com in Chromium, and checks what the page sees.

The arguments are the APIs' URLs. Each API must allow exactly six requests with `X-Api-Key: page`.
"""

import http.server
import re
import ssl
import subprocess
import sys
import tempfile
import threading

HOST = "app.example.com"
EXPECTED = ["200"] * 6 + ["429 with Retry-After"]

# The calls are synchronous, so they have ended when Chromium prints the page. Each has a URL of its
# own, so that none can use a cached preflight.
PAGE = b"""<!doctype html><body><script>
function call(url) {
  const request = new XMLHttpRequest();
  request.open("PUT", url, false);
  request.setRequestHeader("X-Api-Key", "page");
  try {
    request.send();
  } catch (error) {
    return error.name;
  }
  const saysWhen = request.getResponseHeader("Retry-After") > 0;
  return saysWhen ? `${request.status} with Retry-After` : request.status;
}
const exhaust = (api) => Array.from({ length: 7 }, (_, n) => call(`${api}?n=${n}`)).join();
document.body.textContent = location.hash.slice(1).split(",").map(exhaust).join(";");
</script>"""


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)


def serve_page(directory):
    """Serves the page with a self-signed certificate, and returns its port."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
        f"-subj /CN={HOST} -keyout key.pem -out cert.pem"
    )
    subprocess.run(command.split(), cwd=directory, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{directory}/cert.pem", f"{directory}/key.pem")

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def main(apis):
    with tempfile.TemporaryDirectory() as directory:
        port = serve_page(directory)
    command = [
        "chromium-headless-shell",
        "--no-sandbox",
        "--no-proxy-server",
        "--ignore-certificate-errors",
        f"--host-resolver-rules=MAP {HOST} 127.0.0.1:{port}",
        "--dump-dom",
        f"https://{HOST}/#{','.join(apis)}",
    ]
    html = subprocess.check_output(command, text=True, timeout=300)
    text = re.sub("<.*?>", "", html).strip()
    seen = [statuses.split(",") for statuses in text.split(";")]
    if seen != [EXPECTED] * len(apis):
        sys.exit(f"the page saw {seen} at {apis}, but should have seen {EXPECTED} at each")


if __name__ == "__main__":
    main(sys.argv[1:])
