"""The parts of ``coordinator`` and ``join`` that need no SuperLink."""

import base64
import json
import os
import re
import shlex
import socket
import ssl
import sys
import threading
import time
import tomllib
import zlib
from contextlib import closing, contextmanager
from datetime import timedelta
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import asdict
from typer.testing import CliRunner

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.sites.invited import CoordinatorRecord, InvitedSite
from flwr_gossip.server_free.support.versions import flower_version
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.deploy import (
    certificates,
    coordinator,
    local,
    preflight,
    programs,
    site,
    sites,
)
from flwr_gossip.tools.deploy.invitations import Invitation, new_key, read_invitation
from flwr_gossip.tools.deploy.programs import Program, flower_variables, free_port
from harness.local_processes import wait_until

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("flwr_gossip.tools.deploy.commands.untested_flower", lambda: "")
    monkeypatch.setattr(coordinator, "flower_version", lambda: "1.47.0")
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    return tmp_path / "home"


def authority(folder):
    folder.mkdir(parents=True, mode=0o700)
    certificates.create_authority(folder)
    certificates.renew(folder, "127.0.0.1", timedelta())
    return folder


@pytest.fixture
def keys(tmp_path):
    return authority(tmp_path / "keys")


@pytest.fixture
def invitation(keys):
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    ca = (keys / certificates.CA).read_text()
    return Invitation("Zürich", 1, 3, 2**64 - 1, new_key()[0], *addresses, ca)


def refusal(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 2, result.output
    return result.output


def quoted_reply(text):
    return "Hello,\n\n" + "".join(f"> {line}\n" for line in text.splitlines()) + "\nBye"


@pytest.mark.parametrize(
    "sent",
    [
        str.encode,
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: quoted_reply(text).encode(),
        lambda text: text.replace("\n", " ").replace("--", "\N{EM DASH}").encode(),
        lambda text: text.replace(" ", "\xa0").replace("\n", "\xa0\n").encode(),
        lambda text: re.sub(r"([\w+/]{37})", "\\1\n", text).encode(),
    ],
)
def test_an_invitation_survives_mail_and_windows(invitation, sent):
    Path("file").write_bytes(sent(invitation.text()))
    assert read_invitation(Path("file")) == invitation


def test_an_invitation_says_that_it_is_a_secret_and_is_never_shown(invitation):
    assert "SECRET" in invitation.text().splitlines()[0]
    assert "PRIVATE" not in repr(invitation)


def with_fields(invitation, **changes):
    content = json.dumps(asdict(invitation) | changes).encode()
    encoded = base64.b64encode(content + zlib.crc32(content).to_bytes(4)).decode()
    return f"BEGIN FLWR-GOSSIP INVITATION\n{encoded}\nEND FLWR-GOSSIP INVITATION"


@pytest.mark.parametrize(
    ("spoil", "error"),
    [
        (lambda one: one.text()[:900], "no whole invitation"),
        (lambda one: one.text()[:900] + one.text()[965:], "is damaged"),
        (lambda one: one.text()[:400] + one.text()[400:440].swapcase() + one.text()[440:], "damag"),
        (lambda one: one.text() * 2, "2 invitations"),
        (lambda one: one.ca, "no whole invitation"),
        (lambda one: "\0", "is not text in UTF-8"),
        (lambda one: with_fields(one, name="../x"), "is damaged"),
        (lambda one: with_fields(one, address="a;b:1"), "is damaged"),
        (lambda one: with_fields(one, key=one.ca), "is damaged"),
        (lambda one: with_fields(one, ca="ä"), "is damaged"),
        (lambda one: with_fields(one, format=99), "a newer release"),
    ],
)
def test_a_bad_invitation_gets_one_line_and_creates_nothing(invitation, home, spoil, error):
    Path("file").write_text(spoil(invitation))
    (line,) = refusal("join", "file", "--any-app").splitlines()
    assert error in line
    assert not home.exists()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["coordinator", "127.0.0.1"], "there are no sites yet"),
        (["coordinator", "0.0.0.0", "--sites=a"], "at which other machines reach"),
        (["coordinator", "a;b", "--sites=a"], "HOST is 'a;b'"),
        (["coordinator", "10.0.0.1:", "--sites=a"], "HOST is"),
        (["coordinator", "10.0.0.256", "--sites=a"], "HOST is"),
        (["coordinator", "a..b", "--sites=a"], "HOST is"),
        (["coordinator", "https://a", "--sites=a"], "HOST is"),
        (["coordinator", "127.0.0.1:9443", "--sites=a"], "different ports"),
        (["coordinator", "127.0.0.1", "--sites=a,../b"], "a letter or digit, got '../b'"),
        (["coordinator", "127.0.0.1", "--sites=a,"], "a site's name must have"),
        (["coordinator", "127.0.0.1", "--sites=a,A"], "the name A is taken"),
        (["coordinator", "127.0.0.1", "--sites=दिल्ली,\u00e9,e\u0301"], "name e\u0301 is taken"),
        (["coordinator", "127.0.0.1", "--sites=\u0301e"], "a site's name must have"),
        (["coordinator", "127.0.0.1", "--sites=b"], "b.invite exists"),
        (["join", "b.invite", "--any-app", "--advertise=0.0.0.0:1"], "--advertise is"),
        (["join", "b.invite", "--any-app", "--node-config=peer-name='c'"], "has peer-name"),
        (["join", "b.invite", "--any-app", "--node-config=data"], "--node-config"),
        (["join", "c.invite", "--any-app"], "No such file"),
        (["sites"], "no coordinator is running"),
        (["remove", "b", "--revoke"], "no coordinator is running"),
        (["run", ".", "--node-config=a=1"], "needs --local"),
        (["run", ".", "other", "--local=2"], "its own SuperLink"),
        (
            ["run", str(ROOT / "examples/quickstart"), "--local=0"],
            "--local must be between 1 and 64, got 0",
        ),
    ],
)
def test_mistakes_are_refused_before_anything_starts(invitation, words, error):
    Path("b.invite").write_text(invitation.text())
    assert error in refusal(*words)
    assert not sites.has_coordinator()


@pytest.mark.parametrize("version", ["1.38.0", "1.42.0", "1.43.0.dev1"])
def test_a_coordinator_refuses_a_superlink_that_does_not_check_senders(version, monkeypatch, home):
    monkeypatch.setattr(coordinator, "flower_version", lambda: version)
    said = refusal("coordinator", "127.0.0.1", "--sites=a")
    assert version in said and 'pip install --upgrade "flwr>=1.47"' in said
    assert not sites.has_coordinator() and not list(Path().glob("*.invite"))


def test_without_nginx_the_superlink_is_not_exposed_instead(monkeypatch):
    monkeypatch.setattr(coordinator.shutil, "which", lambda name, path=None: None)
    words = [f"127.0.0.1:{free_port()}", f"--relay=127.0.0.1:{free_port()}", "--sites=a"]
    assert "apt-get install nginx" in refusal("coordinator", *words)
    assert not list(Path().rglob("*.log"))


def test_invited_sites_keep_the_coordinator_at_its_address():
    folder = authority(sites.coordinator_folder())
    record = CoordinatorRecord("127.0.0.1:1", "127.0.0.1:2", {"a": InvitedSite(0, 1, 5)})
    record.write(folder / sites.RECORD)
    before = (folder / certificates.CA).read_bytes()
    assert "were invited to 127.0.0.1:1" in refusal("coordinator", "127.0.0.1")
    (folder / sites.RECORD).unlink()
    assert "Restore it" in refusal("coordinator", "127.0.0.1", "--sites=a")
    assert (folder / certificates.CA).read_bytes() == before


def test_nginx_has_the_rules_of_the_example():
    """``test_proxy.py`` tries those with requests."""

    def rules(path):
        text = re.sub(r"#.*|\S*/ca\.pem", "", path.read_text())
        return text[text.index("client_max_body_size") :].split()

    template = ROOT / "src/flwr_gossip/tools/deploy/nginx.conf.tmpl"
    assert rules(template) == [*rules(ROOT / "examples/multi_machine/nginx.conf"), "}"]


def test_flowers_configuration_keeps_its_entries_its_comments_and_its_link(home, tmp_path):
    text = '# mine\n[superlink]\ndefault = "a"\n[superlink.a]\naddress = "x:1"  # too\n[z]\nb = 1\n'
    Path("real.toml").write_text(text)
    home.mkdir()
    (home / "config.toml").symlink_to(tmp_path / "real.toml")
    for port in (1, 2):
        coordinator._add_connection(HostPort("127.0.0.1", port), Path('/a "b"/ca.pem'))
    written = Path("real.toml").read_text()
    config = tomllib.loads(written)
    ours = config["superlink"].pop(sites.CONNECTION)
    assert ours == {"address": "127.0.0.1:2", "root-certificates": '/a "b"/ca.pem'}
    assert config == tomllib.loads(text)
    assert set(text.splitlines()) <= set(written.splitlines())


def test_a_configuration_that_would_lose_entries_is_left_alone(home):
    text = 'superlink.default = "a"\nsuperlink.a.address = "x:1"\nother = 1\n'
    home.mkdir()
    (home / "config.toml").write_text(text)
    with pytest.raises(RunError, match="cannot be added"):
        coordinator._add_connection(HostPort("127.0.0.1", 1), Path("/ca.pem"))
    assert (home / "config.toml").read_text() == text


def test_a_replaced_invitation_keeps_the_sites_share(invitation, monkeypatch):
    Path("b.invite").write_text(invitation.text())
    folder = authority(sites.coordinator_folder())
    known = {"a": InvitedSite(0, 2, 5), "b": InvitedSite(1, 2, invitation.node_id, True)}
    CoordinatorRecord("127.0.0.1:1", "127.0.0.1:2", known).write(folder / sites.RECORD)
    monkeypatch.setattr(sites.Flwr, "register", lambda self, key: 7)
    sites.invite(folder, ["c", "b", "d"], Path())
    read = [read_invitation(Path(f"{name}.invite")) for name in "bcd"]
    assert [(one.partition, one.num_partitions) for one in read] == [(1, 2), (2, 4), (3, 4)]


def test_a_certificate_is_renewed_before_it_ends_and_after_an_upgrade(keys, monkeypatch):
    ca = x509.load_pem_x509_certificate((keys / certificates.CA).read_bytes())
    assert not certificates.renew(keys, "10.0.0.1", timedelta(days=800))
    assert certificates.renew(keys, "10.0.0.1", timedelta(days=825))
    monkeypatch.setattr(certificates, "flower_version", lambda: "1.99.0")
    assert certificates.renew(keys, "10.0.0.1", timedelta())
    renewed = x509.load_pem_x509_certificate((keys / certificates.SERVER).read_bytes())
    renewed.verify_directly_issued_by(ca)
    assert certificates.versions_in(renewed)["flwr"] == "1.99.0"
    assert {file.stat().st_mode & 0o077 for file in keys.iterdir()} == {0}


@contextmanager
def server(address, keys=None, behind_s=0.0, status=403):
    """Answer as nginx does, or without ``keys`` as a proxy that refuses."""

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(status)
            self.end_headers()

        do_CONNECT = do_HEAD

        def date_time_string(self, timestamp=None):
            return formatdate(time.time() - behind_s, usegmt=True)

        def log_message(self, *arguments):
            pass

    with HTTPServer(("127.0.0.1", int(address.split(":")[1])), Handler) as listening:
        if keys:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(keys / certificates.SERVER)
            listening.socket = context.wrap_socket(listening.socket, server_side=True)
        threading.Thread(target=listening.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield
        finally:
            listening.shutdown()


def failures(invitation):
    try:
        preflight.check(invitation)
    except RunError as error:
        return str(error).splitlines()
    return []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("behind_s", "expected"), [(0, []), (-200, []), (100, ["ahead of"]), (-1000, ["behind"])]
)
def test_the_clock_is_checked_as_flower_does(invitation, keys, behind_s, expected):
    with server(invitation.address, keys, behind_s), server(invitation.relay, keys):
        lines = failures(invitation)
    assert [re.search("ahead of|behind", line)[0] for line in lines] == expected
    assert all("timedatectl" in line for line in lines)


def test_the_limits_of_the_checks_are_flowers():
    from flwr.common import constant

    assert preflight.MOST_AHEAD_S == constant.SYSTEM_TIME_TOLERANCE
    assert preflight.MOST_BEHIND_S == constant.SYSTEM_TIME_TOLERANCE + constant.TIMESTAMP_TOLERANCE
    assert constant.HEARTBEAT_PATIENCE * constant.HEARTBEAT_DEFAULT_INTERVAL < site.ONLINE_S


def test_each_failed_check_has_its_line(invitation, keys, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "flower_version", lambda: "1.99.0")
        certificates.renew(keys, "127.0.0.1", timedelta())
    with server(invitation.address, keys):
        relay, version = failures(invitation)
    assert f"relay at {invitation.relay} cannot be reached: Connection refused" in relay
    assert "flwr has the version" in version and "1.99.0 at the coordinator" in version


def test_another_coordinator_is_noticed(invitation, tmp_path):
    other = authority(tmp_path / "other")
    with server(invitation.address, other), server(invitation.relay, other):
        (line,) = failures(invitation)
    assert "is from another coordinator" in line


@pytest.mark.parametrize(
    ("status", "error"), [(407, "another user or password"), (403, "allow only port 443")]
)
def test_a_proxys_refusal_is_explained_without_its_password(invitation, monkeypatch, status, error):
    proxy = f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("https_proxy", f"http://site:sesame@{proxy}")
    (line,) = failures(invitation)
    assert line.startswith(f"the proxy {proxy} cannot be reached")
    with server(proxy, status=status):
        lines = failures(invitation)
    assert [error in line and "sesame" not in line for line in lines] == [True, True]


def test_flowers_own_calls_do_not_go_to_the_proxy(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "example.org")
    before = dict(os.environ)
    with flower_variables():
        assert os.environ["no_proxy"] == "example.org,127.0.0.1,localhost"
    assert dict(os.environ) == before


def serve(invitation, monkeypatch, outputs, check=str):
    """Run a site whose SuperNodes print these texts and end; return what the command says."""
    said, stop, left = [], threading.Event(), list(outputs)

    def command(self, folder, peer_address, port):
        if not left:
            stop.set()
        return [sys.executable, "-c", f"print({left.pop(0) if left else ''!r})"]

    monkeypatch.setattr(site.Site, "_command", command)
    peer = ["/bin/sh", "-c", f"echo 'peer ready: local=unix:{Path.cwd()}/peer'; exec sleep 600"]
    monkeypatch.setattr(site.Site, "_peer_command", lambda self, folder: peer)
    monkeypatch.setattr(site, "Watchdog", lambda *arguments: None)
    monkeypatch.setattr(site, "POLL_S", 0.01)
    monkeypatch.setattr(site, "RESTART_S", 0.0)
    monkeypatch.setattr(programs, "RESTART_S", 0.0)
    monkeypatch.setattr(preflight, "check", check)
    output = site._Output  # the SuperNode's lines are no messages of the command
    monkeypatch.setattr(site, "_Output", lambda show, marker: output(lambda line: None, marker))
    site.Site(invitation, None, {}, "1GB", said.append).serve(stop, str)
    return said


REFUSED, ONLINE = "Failed to activate SuperNode.", "SuperNode ID: 5"


def test_a_site_waits_while_flower_counts_it_as_online_and_restarts_later(invitation, monkeypatch):
    waits, restarts = serve(invitation, monkeypatch, [REFUSED, REFUSED, ONLINE])
    assert waits.startswith("Flower still counts Zürich as online")
    assert restarts == "Starting again in 0 s: the SuperNode has ended with code 0."


def test_a_site_that_was_online_outlasts_all_but_its_revocation(invitation, monkeypatch):
    monkeypatch.setattr(site, "ONLINE_S", -1000.0)
    monkeypatch.setattr(site, "_RETRY_S", 0.0)
    errors = [None, RunError("another version"), None, None, None, preflight.Revoked("for good")]

    def check(invitation):
        if error := errors.pop(0):
            raise error

    with pytest.raises(preflight.Revoked):
        serve(invitation, monkeypatch, [ONLINE, "status 500", REFUSED, "Invalid timestamp"], check)


@pytest.mark.parametrize(("level", "kept"), [("ERROR", None), ("warn", None), ("debug", "debug")])
def test_flower_logs_at_least_that_a_site_is_online(monkeypatch, level, kept):
    monkeypatch.setenv("FLWR_LOG_LEVEL", level)
    with flower_variables():
        assert os.environ.get("FLWR_LOG_LEVEL") == kept


@pytest.mark.slow
def test_a_site_gives_up_once_that_must_have_expired(invitation, monkeypatch):
    monkeypatch.setattr(site, "ONLINE_S", -1.0)
    with pytest.raises(RunError, match="is active on another machine"):
        serve(invitation, monkeypatch, [REFUSED, REFUSED, ONLINE])


def test_a_supernode_whose_port_was_taken_meanwhile_starts_again(invitation, monkeypatch):
    taken = "[Errno 98] error while attempting to bind on address ('127.0.0.1', 20474)"
    again, _ = serve(invitation, monkeypatch, [taken, ONLINE])
    assert again.startswith("Starting again in 0 s: the SuperNode did not start.")


def test_a_supernode_that_never_starts_is_quoted(invitation, monkeypatch):
    with pytest.raises(RunError, match=r"did not start.*\n    no such flag"):
        serve(invitation, monkeypatch, ["no such flag"])


@pytest.mark.parametrize(
    ("peer", "line", "error"),
    [("up", "Hello", StopIteration), ("up", "Invalid timestamp", RunError), ("", "", RunError)],
)
def test_a_supernode_that_ran_long_is_restarted(invitation, monkeypatch, peer, line, error):
    output = site._Output(str, peer_address=peer)
    output.reminder()
    output.add(line)
    runs = iter([(output, "SuperNode", "crashed")])
    monkeypatch.setattr(site.Site, "_run", lambda *_: next(runs))
    with pytest.raises(error):
        serve(invitation, monkeypatch, [])


def test_a_late_supernodes_lines_are_shown_once():
    shown = []
    output = site._Output(shown.append)
    output.add("early")
    assert ["early" in output.reminder() for _ in range(2)] == [True, False]
    output.add(REFUSED)
    assert shown == [REFUSED] and output.has(REFUSED)


def test_a_local_run_does_not_wait_for_good(monkeypatch, tmp_path):
    monkeypatch.setattr(local.Coordinator, "serve", lambda own, stop, ready: ready())
    monkeypatch.setattr(local.Site, "serve", lambda *_: None)
    monkeypatch.setattr(local, "read_invitation", lambda _: coordinator.CoordinatorRecord("", ""))
    monkeypatch.setattr(local, "_START_S", -1000)
    with (
        pytest.raises(RunError, match="site-0 has not"),
        local.local_deployment(tmp_path, [{}], str, int),
    ):
        pass


def test_the_coordinator_tells_how_to_install_its_flower(monkeypatch):
    monkeypatch.setattr(coordinator.Coordinator, "serve", lambda own, stop, ready: ready())
    said = CliRunner().invoke(app, ["coordinator", "127.0.0.1"]).stdout
    assert re.search(f"pip install flwr(-nightly)?=={flower_version()}", said)


def test_only_a_site_that_has_joined_before_waits_for_its_coordinator(invitation):
    said, stop = [], threading.Event()
    own = site.Site(invitation, None, {}, "1GB", lambda text: (said.append(text), stop.set()))
    with pytest.raises(preflight.NoAnswer):
        own.serve(stop, str)
    (site.site_folder(invitation) / "joined").touch()
    own.serve(stop, str)
    assert said[0].startswith("Trying again, since the coordinator at")


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")
def test_a_program_takes_its_descendants_with_it_and_no_others(tmp_path):
    child = "import time; time.sleep(600)"
    script = (
        "import subprocess, sys; "
        f"print(subprocess.Popen([sys.executable, '-c', {child!r}], start_new_session=True).pid)"
    )

    def is_alive(pid):
        try:
            return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # a zombie has none
        except OSError:
            return False

    own, other = [], []
    with closing(Program([sys.executable, "-c", script], tmp_path / "a-2", {}, other.append)):
        with closing(Program([sys.executable, "-c", script], tmp_path / "a", {}, own.append)):
            assert wait_until(lambda: own and other, 120)
        assert not is_alive(own[0]) and is_alive(other[0])


def test_a_taken_port_is_not_chosen():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert free_port(taken.getsockname()[1]) != taken.getsockname()[1]


def exec_start(unit):
    """Return the command of a unit as systemd reads it."""
    (line,) = re.findall(r"^ExecStart=(.*)$", unit, re.MULTILINE)
    words = [word.replace("%%", "%").replace("$$", "$") for word in shlex.split(line)]
    return [re.sub(r"\\x(..)", lambda one: chr(int(one[1], 16)), word) for word in words]


def test_a_sites_unit_keeps_texts_as_they_are_and_the_proxys_password_out(invitation, monkeypatch):
    monkeypatch.setenv("https_proxy", "http://site:sesame@10.0.0.2:3128")
    file = Path('100% "b"\nUser=root $HOME.invite').absolute()
    file.write_text(invitation.text())
    file.chmod(0o644)
    Path("a %h.toml").write_text('key = "sesame"')
    flags = ["--node-config=a %h.toml", "--any-app"]
    unit = CliRunner().invoke(app, ["join", str(file), *flags, "--systemd"]).stdout
    assert exec_start(unit)[1:] == ["join", str(file), *flags]
    assert len(re.findall("^User=", unit, re.MULTILINE)) == 1
    assert "sesame" not in unit and "CAP_NET_BIND_SERVICE" not in unit
    variables = Path(re.search(r"^EnvironmentFile=(.*)$", unit, re.MULTILINE)[1])
    assert variables.read_text() == 'https_proxy="http://site:sesame@10.0.0.2:3128"\n'
    assert variables.stat().st_mode & 0o077 == file.stat().st_mode & 0o077 == 0


def test_a_unit_reads_the_node_config_from_a_private_file(invitation, monkeypatch):
    sites = []
    monkeypatch.setattr(site.Site, "serve", lambda own, *_: sites.append(own))
    Path("a.invite").write_text(invitation.text())
    flags = ["--node-config", "db.key='sesame \"%h' n=3", "--node-config=fast=true", "--any-app"]
    unit = CliRunner().invoke(app, ["join", "a.invite", *flags, "--systemd"]).stdout
    assert "sesame" not in unit
    assert (site.site_folder(invitation) / "node-config.toml").stat().st_mode & 0o077 == 0
    CliRunner().invoke(app, exec_start(unit)[1:])
    assert sites[0].node_config == {"db.key": 'sesame "%h', "n": 3, "fast": True}
    assert not sites[0].is_trial


@pytest.mark.parametrize(
    ("flags", "proxy", "notice"),
    [
        ([], "", "^$"),
        (["--direct"], "", "IP address.*firewall"),
        (["--direct"], "a:1", "no effect"),
    ],
)
def test_only_the_flag_makes_a_site_direct(invitation, monkeypatch, flags, proxy, notice):
    monkeypatch.setenv("https_proxy", proxy)
    monkeypatch.setenv("no_proxy", "")
    commands = []
    monkeypatch.setattr(
        site.Site, "serve", lambda own, *_: commands.append(own._peer_command(Path()))
    )
    Path("a.invite").write_text(invitation.text())
    assert re.search(
        notice, CliRunner().invoke(app, ["join", "a.invite", "--any-app", *flags]).output
    )
    unit = CliRunner().invoke(app, ["join", "a.invite", "--any-app", *flags, "--systemd"]).stdout
    assert ("--direct" in exec_start(unit)) == ("--direct" in commands[0]) == bool(flags)


def test_a_unit_keeps_gpus_libraries_and_caches_and_only_names_other_variables(home, monkeypatch):
    kept = {
        "CUDA_VISIBLE_DEVICES": "",
        "LD_LIBRARY_PATH": "/opt/my key:/lib",
        "HF_HOME": "/cache",
        "FLWR_GOSSIP_RUNS": "/runs",
        "TOKENIZERS_PARALLELISM": "false",
    }
    secret = dict.fromkeys(["HF_TOKEN", "FLWR_GOSSIP_RELAY_TOKEN", "NVIDIA_APIKEY", "DB"], "sesame")
    secret |= {"HF_PAT": "sesame", "FLWR_DB": "me:sesame@host", "NVIDIA_LICENSE": "sesame" * 4}
    secret |= {"HF_ENDPOINT": "https://me:sesame@mirror", "TF_CONFIG": '{"key": "sesame"}'}
    for name, value in (kept | secret).items():
        monkeypatch.setenv(name, value)
    unit = CliRunner().invoke(app, ["coordinator", "127.0.0.1", "--systemd"]).stdout
    words = shlex.split(re.search("^Environment=(.*)", unit, re.MULTILINE)[1])
    assert dict(word.split("=", 1) for word in words).items() >= kept.items()
    assert set(re.search("may be secret: (.*)", unit)[1].split(", ")) >= secret.keys()
    assert "sesame" not in unit and not list(home.rglob("*.env"))


@pytest.mark.parametrize("name", ["HF_HOME", "LD_LIBRARY_PATH", "https_proxy"])
def test_root_prepares_the_gpu_but_loads_nothing_that_an_app_can_write(monkeypatch, home, name):
    monkeypatch.setattr(os, "environ", {name: "a", "FLWR_HOME": str(home), "USER": "me"})
    unit = CliRunner().invoke(app, ["coordinator", "127.0.0.1", "--systemd"]).stdout
    assert "nvidia-modprobe -u -c0" in unit and "\nNoNewPrivileges=yes" in unit
    assert ("ExecStartPre=-+" in unit) == (name == "HF_HOME")


def test_a_coordinators_unit_may_use_port_443(home):
    words = ["coordinator", "10.0.0.1:443", "--relay=10.0.0.2:443", "--sites=a,b"]
    unit = CliRunner().invoke(app, [*words, "--systemd"]).stdout
    assert exec_start(unit)[1:] == words
    assert "AmbientCapabilities=CAP_NET_BIND_SERVICE" in unit and f"FLWR_HOME={home} " in unit


def test_a_sites_node_config_has_the_invitations_entries_and_its_own(invitation):
    own = site.Site(invitation, None, {"data": 'a "b"', "num-partitions": 9}, "1GB", str)
    folder = site.site_folder(invitation)
    assert "--listen=127.0.0.1:0" in own._peer_command(folder)
    own._command(folder, "unix:/peer", 1)
    config = tomllib.loads((folder / "node.toml").read_text())
    assert config.pop("gossip-peer") == "unix:/peer"
    assert config == {"peer-name": "Zürich", "partition-id": 1, **own.node_config}
    assert {file.stat().st_mode & 0o077 for file in [folder, *folder.iterdir()]} == {0}
