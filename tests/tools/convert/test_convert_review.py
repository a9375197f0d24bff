"""``convert`` keeps its copy of the package out of the way."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.packaging import origin
from flwr_gossip.tools.convert.packaging.origin import remote_url


@pytest.mark.parametrize(
    ("remote", "url"),
    [
        ("https://me:secret@example.org/a/b.git", "https://example.org/a/b.git"),
        ("https://se/cr@et@example.org/b?token=secret", "https://example.org/b"),
        ("git@example.org:a/b.git", "ssh://git@example.org/a/b.git"),
        ("ssh://me:secret@example.org:22/b", "ssh://example.org:22/b"),
        ("/srv/b.git", ""),
        ("file:///srv/b.git", ""),
        (None, ""),
    ],
)
def test_the_remote_of_the_clone_has_no_credentials(tmp_path, monkeypatch, remote, url):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    if remote:
        subprocess.run(["git", "-C", tmp_path, "remote", "add", "origin", remote], check=True)
    installed = SimpleNamespace(read_text=lambda _: json.dumps({"url": tmp_path.as_uri()}))
    monkeypatch.setattr(origin, "distribution", lambda _: installed)
    assert remote_url() == url
    commit = {"url": tmp_path.as_uri(), "vcs_info": {"vcs": "git", "commit_id": "3f"}}
    installed.read_text = lambda _: json.dumps(commit)
    assert remote_url() == url


@pytest.mark.slow
def test_git_leaves_the_copy_out_of_diffs(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / ".gitattributes").write_text("*.png binary")
    for _ in range(2):
        conversion = Conversion(tmp_path)
        conversion.write_project('[project]\nname = "app"\nversion = "1.0"\n')
        conversion.apply()
    command = ["git", "check-attr", "diff", "vendored-flwr-gossip/setup.py", "a.png"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).count("diff: unset") == 2
    assert len((tmp_path / ".gitattributes").read_text().splitlines()) == 2
