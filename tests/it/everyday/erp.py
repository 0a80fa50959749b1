"""The utility's other system. It serves the source's file, and takes the calls of the sink and the task."""
import http.server
import threading

from nodes import HOST

STATIONS, TOWNS = 20, 4


def serve(utility):
    """Starts it, and returns its host and port."""
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.answer("text/csv", stations(utility))

        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            utility.count(f"call of {self.path.partition('?')[0]}")
            self.answer("text/plain", utility.planted.text("answer of a program"))

        def answer(self, kind, text):
            self.send_response(200)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer((HOST, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    utility.world.cleanups.callback(server.server_close)
    utility.world.cleanups.callback(server.shutdown)
    return f"{HOST}:{server.server_port}"


def stations(utility):
    text, town = utility.planted.text, "municipality" if "renamed column" in utility.mistakes else "town"
    rows = (f"{text('path')}{row},{text('query value')}{row % TOWNS},{text('value')}\n" for row in range(STATIONS))
    return f"id,{town},owner\n" + "".join(rows)
