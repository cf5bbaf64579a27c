"""Runs aiosmtpd in the current directory, with STARTTLS, with TLS and without TLS.

The first two require a login. The file `ports` gets the three ports, and `mails` one line of JSON per message.
Like strict servers, they refuse a mail that lacks a header, and certain names in the greeting.
A request to the HTTPS server that `heartbeat-url` names creates the file `heartbeat`.
The optional argument is the address on which to listen.
"""

import asyncio
import email
import email.policy
import json
import pathlib
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult


class Inbox:
    async def handle_RCPT(self, server, session, envelope, address, options):
        is_literal = session.host_name.startswith("[")
        if session.authenticated and (is_literal or "." not in session.host_name):
            return "504 Helo command rejected: need fully-qualified hostname"
        if not session.authenticated and not is_literal:
            return "450 Helo command rejected: Host not found"
        if address.startswith("gone@"):
            return "550 No such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.strict)
        if not all(name in mail for name in ["date", "message-id", "mime-version", "auto-submitted"]):
            return "550 A header is missing"
        if b"\n" in envelope.content.replace(b"\r\n", b""):
            return "550 Bare line feed"
        with open("mails", "a") as file:
            print(json.dumps({"to": envelope.rcpt_tos, "subject": mail["subject"], "body": mail.get_content()}), file=file)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, data):
    return AuthResult(success=(data.login, data.password) == (b"ann", b"s3cr3t-right"), handled=False)


async def receive_heartbeat(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    pathlib.Path("heartbeat").touch()
    writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
    writer.close()


async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("smtp.pem", "smtp.key")
    address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"
    loop = asyncio.get_running_loop()

    async def listen(wrapper, **options):
        server = await loop.create_server(lambda: SMTP(Inbox(), hostname="mail", **options), address, 0, ssl=wrapper)
        return server.sockets[0].getsockname()[1]

    login = {"authenticator": authenticate, "auth_required": True}
    ports = [
        await listen(None, tls_context=tls, require_starttls=True, **login),
        await listen(tls, auth_require_tls=False, **login),
        await listen(None),
    ]
    https = await asyncio.start_server(receive_heartbeat, address, 0, ssl=tls)
    pathlib.Path("heartbeat-url").write_text(f"https://{address}:{https.sockets[0].getsockname()[1]}/")
    pathlib.Path("mails").touch()
    pathlib.Path("ports").write_text(json.dumps(ports))
    await asyncio.Event().wait()


asyncio.run(main())
