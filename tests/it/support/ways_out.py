"""The other end of a bundle's ways out, on loopback. Writes its ports to DIR/ports, and what it sees to DIR/events as JSON lines.

    ways_out.py DIR relay starttls|tls LIMIT [FAULT ...]   aiosmtpd with TLS and login; one FAULT for each mail that is offered
    ways_out.py DIR plain                                  aiosmtpd that announces STARTTLS and refuses it; a login is optional
    ways_out.py DIR vendor                                 an HTTPS server that takes uploads, and a proxy in front of it
"""
import asyncio
import email
import email.policy
import json
import pathlib
import re
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult

HERE = pathlib.Path(sys.argv[1])
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain(HERE / "cert.pem", HERE / "key.pem")


def note(event, **fields):
    with open(HERE / "events", "a") as events:
        events.write(json.dumps({"event": event, **fields}) + "\n")


class Relay:
    needs_login = True

    def __init__(self, faults):
        self.faults = faults

    async def handle_RCPT(self, server, session, envelope, address, options):
        if self.needs_login and not session.authenticated:
            return "530 5.7.0 Log in first"
        if address.startswith("nobody@"):
            return "550 5.1.1 No such mailbox"
        session.fault = self.faults.pop(0) if self.faults else None
        if session.fault:
            note(session.fault)
        if session.fault == "refuse":
            return "451 4.3.0 Try again later"
        if session.fault == "stall":
            await asyncio.Future()
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        if session.fault == "hang-up":
            server.transport.abort()
        if session.fault in ("hang-up", "lose"):
            return "250 OK"
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        (to,) = envelope.rcpt_tos
        (HERE / to).mkdir(exist_ok=True)
        for part in mail.iter_attachments():
            (HERE / to / part.get_filename()).write_bytes(part.get_content())
        text = mail.get_body().get_content()
        note("mail", to=to, subject=mail["subject"], bytes=len(envelope.content), text=text, helo=session.host_name)
        if session.fault == "slow":
            # Longer than a sender waits for any other answer: one that gives up here sends the mail twice.
            await asyncio.sleep(35)
        return "250 OK"


class PlainRelay(Relay):
    needs_login = False

    async def handle_EHLO(self, server, session, envelope, hostname, responses):
        session.host_name = hostname
        # Without a certificate, aiosmtpd answers STARTTLS with 454.
        return [responses[0], "250-STARTTLS", *responses[1:]]


def login(server, session, envelope, mechanism, given):
    ok = given == (b"ringfort", (HERE / "password").read_bytes())
    note("login", ok=ok)
    return AuthResult(success=ok, handled=False)


async def relay(kind, limit, *faults):
    handler, wrapped = Relay(list(faults)), kind == "tls"
    tls = {"auth_require_tls": False} if wrapped else {"tls_context": TLS, "require_starttls": True}

    def talk():
        return SMTP(handler, hostname="localhost", data_size_limit=int(limit), authenticator=login, **tls)

    return [await asyncio.get_running_loop().create_server(talk, "127.0.0.1", 0, ssl=TLS if wrapped else None)]


async def plain():
    def talk():
        return SMTP(PlainRelay([]), hostname="localhost", authenticator=login, auth_require_tls=False)

    return [await asyncio.get_running_loop().create_server(talk, "127.0.0.1", 0)]


async def vendor():
    async def upload(reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = re.search(r"(?i)content-length: (\d+)", head)
        (HERE / "upload.zip").write_bytes(await reader.readexactly(int(length[1]) if length else 0))
        note("upload", target=head.split()[1])
        status = b"302 Found\r\nLocation: /elsewhere" if (HERE / "redirect").exists() else b"201 Created"
        writer.write(b"HTTP/1.1 " + status + b"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async def pipe(reader, writer):
        while piece := await reader.read(65536):
            writer.write(piece)
        writer.close()

    async def proxy(reader, writer):
        note("proxy", target=(await reader.readuntil(b"\r\n\r\n")).decode().split()[1])
        back, forth = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(pipe(reader, forth), pipe(back, writer))

    server = await asyncio.start_server(upload, "127.0.0.1", 0, ssl=TLS)
    return [server, await asyncio.start_server(proxy, "127.0.0.1", 0)]


async def main():
    servers = await {"relay": relay, "plain": plain, "vendor": vendor}[sys.argv[2]](*sys.argv[3:])
    (HERE / "ports").write_text(json.dumps([server.sockets[0].getsockname()[1] for server in servers]))
    await asyncio.Future()


asyncio.run(main())
