"""`kvstore certs`: manage a cluster's private certificate authority and its certificates."""

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.output import output_option, print_rows

if TYPE_CHECKING:
    from kvstore.security.certificates import Shown

FOLDER_DEFAULT: Final = Path("certs")

_folder_option: Final = click.option(
    "--certs",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    envvar="KVSTORE_CERTS",
    default=FOLDER_DEFAULT,
    show_default=True,
    help="The folder of the certificate authority (CA), with ca.crt and ca.key.",
)


@click.group()
def certs() -> None:
    """Create and renew the certificates of a cluster.

    \b
    kvstore certs init                      the CA and an admin certificate
    kvstore certs node n1 --host 10.0.0.1   a node's certificate, in certs/n1
    kvstore serve --certs certs/n1 ...      on the node's machine
    kvstore certs service gpu1 --host gpu1  for a gateway or a model replica

    Keep ca.key off the nodes' machines, because it signs new certificates. You can also use your
    company's certificate authority (CA): docs/operate/security.md lists the requirements.

    TLS does not hide traffic patterns. An eavesdropper can see which machines talk to each other,
    and how much. TLS lowers throughput, by roughly a quarter for single small calls and by half for
    large downloads.
    """  # noqa: D301 - \b is for click


@certs.command(short_help="Create a CA and an administrator certificate.")
@_folder_option
def init(folder: Path) -> None:
    """Create a certificate authority (CA), and the first administrator certificate."""
    from kvstore.security.certificates import create_authority

    create_authority(folder)
    click.echo(f"made {folder}/ca.crt, ca.key, admin.crt and admin.key", err=True)
    click.echo("next: kvstore certs node NAME --host HOST, for each node", err=True)


@certs.command(cls=Command, examples=["kvstore certs node n1 --host db1 --host 10.0.0.1"])
@_folder_option
@click.argument("name")
@click.option(
    "--host",
    "hosts",
    required=True,
    multiple=True,
    help="A name or address at which others reach the node; repeatable.",
)
def node(folder: Path, name: str, hosts: tuple[str, ...]) -> None:
    """Create the certificate and private key for node NAME.

    They are written to the subfolder NAME of the certificate authority's folder. They give access
    to all data, so use `kvstore certs service` for a machine that is not a node.
    """
    from kvstore.security.certificates import create_node_certificate

    made = folder / name
    create_node_certificate(folder, made, hosts)
    click.echo(f"made {made}/ca.crt, node.crt and node.key", err=True)
    click.echo(f"next: copy {made} to the node's machine, and start it with --certs", err=True)
    _warn_of_authority(folder)


@certs.command(
    cls=Command,
    short_help="Create a certificate for a gateway or a model replica.",
    examples=["kvstore certs service gpu1 --host 10.0.1.1 --host models.example.com"],
)
@_folder_option
@click.argument("name")
@click.option(
    "--host",
    "hosts",
    required=True,
    multiple=True,
    help="A name or address at which others reach the machine; repeatable.",
)
def service(folder: Path, name: str, hosts: tuple[str, ...]) -> None:
    """Create the certificate and private key for the gateways and model replicas on machine NAME.

    They give no rights in the store. They are written to the subfolder NAME of the certificate
    authority's folder, with the same file names as a node's.
    """
    from kvstore.security.certificates import create_service_certificate

    made = folder / name
    is_replaced = (made / "node.crt").exists()
    create_service_certificate(folder, made, hosts)
    if is_replaced:
        click.echo(f"replaced the certificate of {name}; a node cannot use the new one", err=True)
    click.echo(f"made {made}/ca.crt, node.crt and node.key", err=True)
    click.echo(
        f"next: copy {made} to the machine, and start its gateways and replicas with --certs",
        err=True,
    )
    _warn_of_authority(folder)


@certs.command(short_help="Renew the certificates.")
@_folder_option
@click.argument("names", nargs=-1)
def renew(folder: Path, names: tuple[str, ...]) -> None:
    """Renew the certificates of the nodes or services NAMES; by default, all in the folder.

    Copy the new files to the nodes' machines, or run scripts/bootstrap_cluster.sh again, which
    copies them. A running node loads them within seconds, without a restart.

    Also replace all copies of `admin.crt` and `admin.key`.
    """
    from kvstore.security.certificates import folders_of_nodes, renew_certificates

    folders = [folder / name for name in names] or [folder, *folders_of_nodes(folder)]
    _print("table", [shown for each in folders for shown in renew_certificates(folder, each)])
    click.echo(
        "next: copy the files to the nodes' machines; running nodes reload them automatically",
        err=True,
    )
    _warn_of_authority(folder)


@certs.command(name="add-authority", short_help="Start replacing the certificate authority (CA).")
@_folder_option
def add_authority(folder: Path) -> None:
    """Start replacing the certificate authority (CA): create a new one, and trust both.

    Use this when the old CA is about to expire, or after the loss of a private key. The cluster
    keeps serving. docs/operate/security.md has all steps, under "A new authority".
    """
    from kvstore.security import certificates

    certificates.add_authority(folder)
    click.echo(f"{folder}/ca.crt has the new authority and the old one", err=True)
    click.echo(
        "next: copy it to all nodes and clients; only then run `kvstore certs renew`", err=True
    )


@certs.command(name="drop-old-authority", short_help="Finish replacing the CA.")
@_folder_option
def drop_old_authority(folder: Path) -> None:
    """Finish replacing the certificate authority (CA): stop trusting the old one.

    Run this when all nodes have certificates signed by the new CA, from `kvstore certs renew`.
    """
    from kvstore.security.certificates import drop_old_authorities

    drop_old_authorities(folder)
    click.echo(f"{folder}/ca.crt has only the new authority", err=True)
    click.echo("next: copy it to all nodes and clients", err=True)


@certs.command(short_help="List the certificates.")
@_folder_option
@output_option
def show(folder: Path, output: str) -> None:
    """List the certificates in the certificate folder, including those of nodes and services."""
    from kvstore.security.certificates import folders_of_nodes, show_certificates

    folders = [folder, *folders_of_nodes(folder)]
    _print(
        output,
        [
            shown
            for each in folders
            for shown in show_certificates(each)
            if each == folder or shown.file.stem != "ca"
        ],
    )


def _warn_of_authority(folder: Path) -> None:
    """Warn if the certificate authority will expire within the lifetime of a new certificate."""
    from kvstore.security.certificates import CERTIFICATE_DAYS, read_certificate
    from kvstore.security.expiry import NEW_AUTHORITY, days_until

    end = read_certificate(folder / "ca.crt").expires
    if days_until(end) < CERTIFICATE_DAYS:
        click.echo(
            f"warning: the certificate authority expires on {end:%Y-%m-%d}, and these "
            f"certificates with it. Before that, {NEW_AUTHORITY}",
            err=True,
        )


def _print(output: str, certificates: list[Shown]) -> None:
    now = datetime.now(UTC)
    rows = [
        (
            shown.file,
            shown.name.replace(" ", "-"),
            ",".join(shown.hosts),
            f"{shown.expires:%Y-%m-%d}",
            (shown.expires - now).days,
        )
        for shown in certificates
    ]
    print_rows(output, ("file", "common_name", "hosts", "expires", "days_left"), rows)
