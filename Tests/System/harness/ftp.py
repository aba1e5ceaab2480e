"""The FTP listener of a node, and Python's client for it."""

import ftplib
import io
import re
import subprocess

from . import TIMEOUT_S, until

OPTIONS = ("--ftp", "127.0.0.1:0")


def port_of(node):
    return int(
        until(lambda: re.search(r"listening for FTP.*?addr=\S+:(\d+)", node.log()), "no listener for FTP", node)[1]
    )


def make_certificate(binary, folder):
    """The options that give a node a certificate. Clients trust ca.pem in the folder."""
    subprocess.run([binary, "cert", "--out", folder], check=True, stdout=subprocess.DEVNULL)
    return "--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"


def connect(node, user=None, secret=None, context=None, host="127.0.0.1"):
    """With a context, the control connection and the data connections use TLS."""
    client = ftplib.FTP_TLS(context=context) if context else ftplib.FTP()
    client.connect(host, port_of(node), TIMEOUT_S)
    if user:
        client.login(user, secret)
        if context:
            client.prot_p()
    return client


def store(client, name, content, verb="STOR", rest=None):
    return client.storbinary(f"{verb} {name}", io.BytesIO(content), 1 << 16, rest=rest)


def fetch(client, name, rest=None):
    content = io.BytesIO()
    client.retrbinary(f"RETR {name}", content.write, 1 << 16, rest=rest)
    return content.getvalue()
