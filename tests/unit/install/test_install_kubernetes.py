# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --kubernetes`` on a node below a directory. tests/stores/kubernetes has the real API server."""

from __future__ import annotations

import contextlib
import json
import os
import ssl
import sys
from pathlib import Path

import pytest
import trustme
import yaml
from hypothesis import given
from hypothesis import strategies as st
from lab_day import enforcer, fits
from lab_kubelet import V1, JoinedNode, Plugin, encoded
from lab_machine import C, three_luns

from enforcer import settings
from enforcer.cli.doctor import node_checks
from enforcer.cli.setup import daemon_start, kubernetes
from enforcer.install.kubernetes import files, kubeconfig, kubelet
from enforcer.linux.files import atomic_file
from enforcer.model.lease import Holder, NodeRecord
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.policy import parse
from enforcer.policy.editing import generate
from enforcer.policy.editing.generated import PolicyFile
from enforcer.settings import membership
from enforcer.stores.http import certificates
from enforcer.util.errors import EnforcerError, Exit
from tools.rig.machine import Machine

AUTHORITY = trustme.CA()
SERVER = "https://api.invalid:6443"


def identity(user: str = "system:node:node-1", group: str = "system:nodes") -> bytes:
    leaf = AUTHORITY.issue_cert("client.invalid", common_name=user, organization_name=group)
    return leaf.cert_chain_pems[0].bytes() + leaf.private_key_pem.bytes()


NODE_1 = identity()


def joined(root: Path) -> JoinedNode:
    server = {"ask_server": lambda *_: "it answers", "ask_identity": lambda _: ("system:node:node-1", ["system:nodes"])}
    return JoinedNode(root, SERVER, AUTHORITY.cert_pem.bytes(), NODE_1, ask_nodes=lambda _: [], **server)


@pytest.fixture
def node(tmp_path: Path) -> JoinedNode:
    return joined(tmp_path)


def refusal(node: JoinedNode, *words: object) -> str:
    """The error and its hint. No file has changed."""
    before = node.files()
    with pytest.raises(EnforcerError) as caught:
        node.set_up(*words)
    assert caught.value.hint and node.files() == before
    return f"{caught.value} / {caught.value.hint}"


def start_kubelet(node: JoinedNode, *words: str, uid: int = 0, root: str = "", unit: str = "kubelet") -> None:
    node.put("proc/7/status", f"Name:\tkubelet\nUmask:\t0022\nUid:\t{uid}\t{uid}\t{uid}\t{uid}\n")
    node.put("proc/7/cmdline", "\0".join(("/usr/bin/kubelet", *words, "")))
    node.put("proc/7/cgroup", f"0::/system.slice/{unit}.service\n")
    (node.root / "proc/7/root").symlink_to(node.root / root)
    (node.root / "proc/7/cwd").symlink_to(node.root)


def test_it_writes_the_kubelets_access_a_rule_and_the_order(node: JoinedNode) -> None:
    fits(json.loads(node.set_up("--json")), "setup")
    chosen = node.chosen()
    store = chosen.store
    assert (chosen.node.name, store.kind, store.endpoints) == ("node-1", "kubernetes", (SERVER,))
    assert (store.cert, store.key, store.ttl_s, store.renew_s) == (str(node.pem), str(node.pem), 40, 10)
    assert Path(store.ca).read_bytes() == AUTHORITY.cert_pem.bytes()
    assert not chosen.warnings and node.settings.read_text().startswith("# mine\n")
    assert enforcer("config", "check", node.settings).out.endswith("node node-1, store kubernetes\n")
    assert "iscsi" in parse.load(chosen.paths.policy_dirs).rule(kubernetes.RULE).match.transport
    assert "\nBefore=kubelet.service k3s.service " in (node.root / files.ORDER).read_text()


@pytest.mark.usefixtures("no_old_store")
def test_it_moves_a_node_out_of_another_cluster_once_that_has_no_lease(node: JoinedNode) -> None:
    paths = "".join(f'{name} = "{node.root}/{name}"\n' for name in ("run_dir", "state_dir", "bpffs"))
    node.settings.write_text(text := node.settings.read_text() + paths)
    membership.remember(settings.parse(f'{text}[store]\nkind = "etcd"\nendpoints = ["http://192.0.2.1:2379"]\n'))
    write_named(node.root / "run_dir", (NamedLeaseEntry("job", token=7),))
    assert "holds leases" in refusal(node)
    write_named(node.root / "run_dir", ())
    assert "the gate is detached" in refusal(node)
    (node.root / "run_dir" / membership.FILE).unlink()  # as a reboot does
    assert "enforcer store confirm" in node.set_up() and node.chosen().store.kind == "kubernetes"


def test_it_edits_the_file_that_the_package_installs(node: JoinedNode) -> None:
    paths = node.settings.read_text().removeprefix("# mine\n")
    node.settings.write_text(settings.listing().replace("[paths]\n", paths))
    node.set_up()
    assert node.chosen().store.ttl_s == 40


def test_a_second_run_changes_nothing_and_keeps_all_edits(node: JoinedNode) -> None:
    node.set_up()
    text = node.settings.read_text().replace('"40s"', '"60s"').replace(f'"{SERVER}"', f'"https://b:1", "{SERVER}"')
    node.settings.write_text(text)
    for file in (node.rules / "70-kubernetes.toml", node.root / files.ORDER):
        file.write_text("# mine\n")
    before = node.files()
    assert "wrote" not in node.set_up() and node.files() == before


def test_an_embedded_certificate_is_copied_with_a_warning_and_renewed_by_the_next_run(node: JoinedNode) -> None:
    node.embed_identity()
    assert "does not rotate" in node.set_up()
    node.change(encoded(NODE_1), encoded(renewed := identity()))
    node.set_up()
    store = node.chosen().store
    assert Path(store.key).read_bytes() == Path(store.cert).read_bytes() == renewed
    assert [Path(path).stat().st_mode & 0o777 for path in (store.ca, store.cert, store.key)] == [0o644, 0o600, 0o600]


@pytest.mark.parametrize(
    ("server", "endpoint"),
    [("https://api.invalid/", "https://api.invalid:443"), ("'https://[::1]:7443'", "https://[::1]:7443")],
)
def test_json_is_read_without_pyyaml_and_paths_are_relative_to_the_kubeconfig(
    node: JoinedNode, server: str, endpoint: str, monkeypatch
) -> None:
    node.change(f"server: {SERVER}", f"server: {server}\n    tls-server-name: kubernetes.default")
    node.change(str(node.root), "../..")
    as_json = node.put("etc/kubernetes/other", json.dumps(yaml.safe_load(node.kubeconfig.read_text()), indent="\t"))
    monkeypatch.setitem(sys.modules, "yaml", None)
    assert "install python3-yaml" in refusal(node)
    node.set_up("--kubeconfig", as_json)
    store = node.chosen().store
    assert (store.endpoints, store.server_name, store.cert) == ((endpoint,), "kubernetes.default", str(node.pem))


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("client-certificate:", "auth-provider: {name: SECRET}\n    x:", "only Go programs can use / copy the file"),
        ("client-certificate:", "password: SECRET\n    x:", "has a password"),
        ("client-certificate:", "token: SECRET SECRET\n    x:", "is not a token"),
        ("client-certificate:", "tokenFile: [SECRET]\n    x:", "is not a path"),
        ("client-certificate:", "token: abcdef.0123456789abcdef\n    x:", "serves only for joining"),
        ("client-key:", "x:", "no client certificate with its key"),
        ("client-key:", "client-key-data: SECRET!\n    x:", "client-key-data in"),
        ("client-key:", "client-key: [a]\n    x:", "is not a path"),
        ("client-current", "client-later", "is not there / if this node is still joining"),
        ("    server:", "    insecure-skip-tls-verify: true\n    server:", "has insecure-skip-tls-verify"),
        ("    server:", "    proxy-url: http://proxy.invalid\n    server:", "uses no proxy"),
        ("certificate-authority-data", "x", "names no authority"),
        ("https://", "http://", "https://HOST:PORT"),
        ("https://", "https://me:SECRET@", "https://HOST:PORT"),
        (":6443", ":6443/k8s/clusters/c-1", "https://HOST:PORT"),
        ("current-context: default-context", "current-context: ''", "which context is the current one"),
        ("    user: default-auth", "    user: other", "has no user 'other'"),
        ("kind: Config", "kind: SECRET: Config", "kubelet.conf:14 is neither YAML nor JSON"),
        ("clusters:", "x:", "is not a kubeconfig"),
    ],
)
def test_a_kubeconfig_that_will_not_do_is_refused_without_its_secrets(
    node: JoinedNode, old: str, new: str, said: str
) -> None:
    node.change(old, new)
    assert said in (error := refusal(node)) and "SECRET" not in error


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"command": ""}, "has no command"),
        ({"command": "absent --key SECRET", "installHint": "apt install it"}, "is not there / apt install it"),
        ({"command": "./absent"}, "etc/kubernetes/absent of"),
        ({"command": "./kubelet.conf"}, "is not a program"),
        ({"apiVersion": f"{V1}alpha1"}, "another apiVersion"),
        ({"interactiveMode": "Always"}, "no terminal"),
        ({"args": "SECRET"}, "no list of strings"),
        ({"args": ["SECRET\0"]}, "no list of strings"),
        ({"env": [{"name": "A=SECRET"}]}, "has an env"),
    ],
)
def test_a_plugin_that_will_not_do_is_refused_without_its_secrets(node: JoinedNode, more: dict, said: str) -> None:
    node.prove_by({"exec": {**Plugin(node.root / "bin").table, **more}})
    assert said in (error := refusal(node)) and "SECRET" not in error


def test_no_plugin_is_run_if_others_can_change_it_or_its_kubeconfig(node: JoinedNode) -> None:
    node.kubeconfig.chmod(0o660)  # as that of MicroK8s, which names no program
    assert kubeconfig.read(node.kubeconfig).node == "node-1"
    plugin = Plugin(node.root / "bin")
    node.prove_by({"exec": plugin.table})
    node.more["ask_identity"] = None
    assert f"chmod go-w {node.kubeconfig}" in refusal(node)
    node.kubeconfig.chmod(0o644)
    plugin.program.chmod(0o775)
    assert "can be changed by users other than root" in refusal(node)


def test_a_plugin_gets_the_kubelets_path_and_environment_in_a_file_that_only_root_reads(node: JoinedNode) -> None:
    plugin = Plugin(node.root / "bin")
    start_kubelet(node)
    node.put("proc/7/environ", f"PATH=.:{plugin.place}\0HTTPS_PROXY=SECRET\0A=kubelet\0INVOCATION_ID=1\0")
    env = [{"name": "A", "value": "own"}]
    node.prove_by({"exec": {"apiVersion": V1, "command": "get-token", "args": ["SECRET"], "env": env}})
    file = node.put("etc/enforcer/kubelet-exec.json", "")
    file.chmod(0o644)
    said = node.set_up() + enforcer("config", "check", "--json", node.settings).out + node.settings.read_text()
    assert "SECRET" not in said and file.stat().st_mode & 0o777 == 0o600
    assert (node.chosen().store.exec_file, node.chosen().warnings) == (str(file), ())
    written = json.loads(file.read_text())
    assert (written["command"], written["args"]) == (str(plugin.program), ["SECRET"])
    variables = {each["name"]: each["value"] for each in written["env"]}
    assert variables == {"PATH": f".:{plugin.place}", "HTTPS_PROXY": "SECRET", "A": "own"}
    assert "wrote" not in node.set_up()


def test_an_embedded_token_is_copied_with_a_warning_and_a_token_file_is_used_where_it_is(node: JoinedNode) -> None:
    node.prove_by({"token": "SECRET", "tokenFile": "../token"})
    assert kubeconfig.read(node.kubeconfig).token_file == node.root / "etc/token"
    node.prove_by({"token": "SECRET", "exec": {}})
    assert "the token is embedded" in node.set_up() and "SECRET" not in node.settings.read_text()
    copy = Path(node.chosen().store.token_file)
    assert (copy.read_text(), copy.stat().st_mode & 0o777) == ("SECRET", 0o600)


def test_settings_with_another_kind_of_credential_block_the_install(node: JoinedNode) -> None:
    node.set_up()
    node.prove_by({"token": "SECRET"})
    assert "remove cert and key from [store]" in refusal(node)
    with pytest.raises(EnforcerError, match='"token_file" cannot be used with "cert"'):
        settings.parse(node.settings.read_text().replace("[store]", '[store]\ntoken_file = "/token"'))


@pytest.mark.parametrize(
    ("user", "group", "said"),
    [("kubernetes-admin", "system:masters", "that of 'kubernetes-admin'"), ("system:node:a", "x", "not in the group")],
)
def test_only_a_nodes_identity_will_do(node: JoinedNode, user: str, group: str, said: str) -> None:
    node.pem.write_bytes(identity(user, group))
    assert said in refusal(node)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('[store]\nkind = "etcd"\nendpoints = ["http://a:1"]', "enforcer.toml:5 has chosen the store 'etcd'"),
        ('[store]\nendpoints = ["https://a:1"]', "enforcer.toml:5 has [store] endpoints"),
        ('[node]\nname = "other"', "but the kubelet has 'node-1'"),
        ('[lost]\ncut = "5s"', '"cut" has no effect with the kubernetes store, only with etcd / Remove it'),
        ('[lost]\nreservation = ["wwn-*"]', '"reservation" has no effect'),
        ("[store", "enforcer.toml:4"),
    ],
)
def test_blocking_settings_are_named(node: JoinedNode, text: str, said: str) -> None:
    node.settings.write_text(f"{node.settings.read_text()}{text}\n")
    assert said in refusal(node)


def test_it_completes_a_file_that_only_names_the_store(node: JoinedNode) -> None:
    node.settings.write_text(node.settings.read_text() + '[store]\nkind = "kubernetes"\n')
    node.set_up()
    assert (node.chosen().store.endpoints, node.chosen().store.ttl_s) == ((SERVER,), 40)


def test_an_error_in_the_policy_stops_it(node: JoinedNode) -> None:
    node.put("etc/enforcer/policy.d/10-site.toml", "[[rule]]\n")
    assert "10-site.toml:1" in refusal(node)


def test_a_network_disk_of_the_node_itself_needs_a_rule_first_and_a_pods_volume_does_not(tmp_path: Path) -> None:
    machine, node = three_luns(Machine(tmp_path)), joined(tmp_path)
    machine.mountinfo(
        "30 1 8:33 / /var/lib/etcd rw - ext4 /dev/sdc1 rw\n"
        "31 1 8:49 / /var/lib/kubelet/plugins/kubernetes.io/csi/a/b/globalmount rw - ext4 /dev/sdd1 rw\n"
    )
    assert "sdc1 holds /var/lib/etcd" in refusal(node)
    on = '["mount", "swap", "write-open", "dm-load", "loop"]'
    rule = f'[[rule]]\nid = "own"\nmode = "off"\non = {on}\nmatch = {{ device = ["{C}"] }}\n'
    node.put("etc/enforcer/policy.d/05-own.toml", rule)
    node.set_up()


def test_with_audit_it_refuses_nothing_and_a_promotion_leads_to_the_usual_policy(tmp_path: Path) -> None:
    def policy() -> tuple:
        loaded = parse.load(node.chosen().paths.policy_dirs)
        return loaded.rules, loaded.defaults

    node = joined(tmp_path)
    node.set_up()
    usual = policy()
    assert "has mode enforce / leave out --audit" in refusal(node, "--audit")
    (file := node.rules / "70-kubernetes.toml").unlink()
    fits(json.loads(said := node.set_up("--audit", "--json")), "setup")
    (rule,), defaults = policy()
    assert (rule.mode, defaults) == ("audit", parse.parse(generate.LENIENT_DEFAULTS).defaults) and defaults != usual[1]
    for again in (said, node.set_up(), node.set_up("--audit")):
        assert "enforcer policy promote --all" in again
        assert policy()[0] == (rule,)
    assert enforcer("policy", "promote", "kubernetes", "--dir", node.rules).code == Exit.OK
    (ended := PolicyFile(str(file), file.read_bytes())).replace_defaults()
    file.write_bytes(ended.content())
    assert policy() == usual and "promote" not in node.set_up()


@pytest.mark.parametrize(("peers", "mode"), [("", "enforce"), ("aa", "audit"), ("ae", "enforce")])
def test_a_node_joins_a_trial_only_if_all_live_nodes_are_in_it(node: JoinedNode, peers: str, mode: str) -> None:
    digests = (parse.parse(files.first_rule(audit=each == "a")).digest for each in peers)
    records = [NodeRecord(Holder(f"n{at}", "boot", ""), digest, (), True) for at, digest in enumerate(digests)]
    node.more["ask_nodes"] = lambda _: records
    before = node.files()
    assert kubernetes.joins_trial(None, kubernetes.KubernetesSetupHost(node.root, **node.more)) == (mode == "audit")
    assert node.files() == before
    assert ("the live nodes only record" in node.set_up()) == (mode == "audit")
    assert [rule.mode for rule in parse.load([node.rules]).rules] == [mode]


@pytest.mark.parametrize(("own", "default"), [("", "lease"), ('[defaults]\nmulti_attached = "refuse"\n', "deny")])
def test_the_default_leases_unless_the_site_has_chosen_one(node: JoinedNode, own: str, default: str) -> None:
    node.put("etc/enforcer/policy.d/80-site.toml", own)
    node.set_up()
    assert parse.load([node.rules]).defaults.multi_attached == default


def test_a_disk_of_sbd_is_exempt_from_the_rule(tmp_path: Path) -> None:
    three_luns(Machine(tmp_path)).write("etc/default/sbd", "SBD_DEVICE=/dev/sdc\n")
    (node := joined(tmp_path)).set_up()
    assert [(x.id, x.mode) for x in parse.load([node.rules]).rules] == [("sbd", "off"), ("kubernetes", "enforce")]


def test_with_audit_a_network_disk_of_the_node_itself_gets_only_a_note(tmp_path: Path) -> None:
    machine = three_luns(Machine(tmp_path))
    node = joined(tmp_path)
    machine.mountinfo("30 1 8:33 / /var/lib/etcd rw - ext4 /dev/sdc1 rw\n")
    assert "note   sdc1 holds /var/lib/etcd" in node.set_up("--audit")


def test_a_write_that_fails_undoes_the_others(node: JoinedNode, monkeypatch) -> None:
    def write(path: Path, *rest, real=atomic_file.write, **more) -> None:
        if path.parent == node.rules:
            raise OSError(28, "full")
        real(path, *rest, **more)

    before = node.files()
    monkeypatch.setattr(atomic_file, "write", write)
    with pytest.raises(OSError, match="full"):
        node.set_up()
    assert node.files() == before


@pytest.mark.parametrize("place", kubelet.KUBECONFIG_PATHS)
def test_the_kubeconfig_is_found_in_each_usual_place(node: JoinedNode, place: str) -> None:
    text = node.kubeconfig.read_text()
    node.kubeconfig.unlink()
    assert "join this node to its cluster first" in refusal(node)
    assert f"read   {node.put(place, text)}\n" in node.set_up()


@pytest.mark.parametrize("words", [("--kubeconfig=own",), ("--kubeconfig", "own", "--bootstrap-kubeconfig=b")])
def test_the_running_kubelet_reveals_its_kubeconfig_and_its_unit(node: JoinedNode, words: tuple[str, ...]) -> None:
    own = node.put("own", node.kubeconfig.read_text())
    node.put(kubelet.KUBECONFIG_PATHS[1], "")
    assert "choose one with --kubeconfig" in refusal(node)
    start_kubelet(node, *words, unit="site-kubelet")
    assert f"read   {own}\n" in node.set_up()
    assert (node.root / files.ORDER).read_text().endswith(" site-kubelet.service\n")


@pytest.mark.parametrize("how", [{"uid": 1000}, {"root": "var"}], ids=["a user's", "a container's"])
def test_a_strangers_kubelet_is_ignored(node: JoinedNode, how: dict) -> None:
    start_kubelet(node, "--kubeconfig=/elsewhere", **how)
    assert f"read   {node.kubeconfig}\n" in node.set_up()


def test_the_daemons_are_restarted_only_while_they_do_not_run_with_these_files(node: JoinedNode, monkeypatch) -> None:
    ran, state = [], ["not-found"]
    running = {"store": {"kind": "kubernetes", "reachable": True}, "keeper": {"alive": True}}
    monkeypatch.setattr(daemon_start, "status", lambda client: running)
    node.more["runner"] = lambda command: ran.append(command[1]) or (0, state[0])
    assert "run enforcer setup without options" in refusal(node)
    state[0] = "loaded"
    assert "node-1 has joined" in node.set_up() and ran[-3:] == ["daemon-reload", "restart", "enable"]
    assert "\nran " not in node.set_up()
    running["store"]["joining"] = "it waits"
    monkeypatch.setattr(kubernetes, "JOIN_TIMEOUT_S", 0)
    assert "has not joined" in refusal(node)


def test_doctor_notices_another_name_and_a_kubelet_that_does_not_wait(node: JoinedNode) -> None:
    start_kubelet(node)
    node.set_up()
    assert [(each.ok, each.remedy) for each in node_checks.kubelet_checks(node.chosen(), node.root)] == [(True, "")] * 2
    node.pem.write_bytes(identity("system:node:node-2"))
    (node.root / files.ORDER).unlink()
    name, order = node_checks.kubelet_checks(node.chosen(), node.root)
    assert not name.ok and "system:node:node-2" in name.sentence and "Before=kubelet.service" in order.remedy


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("--kubernetes --pair x", Exit.USAGE),
        ("--kubeconfig x", Exit.USAGE),
        ("--audit", Exit.USAGE),
        ("--kubernetes --exempt sda", Exit.USAGE),
        ("--kubernetes", Exit.NO_PERMISSION),
    ],
)
def test_a_wrong_command_is_refused_with_a_remedy(words: str, code: int, monkeypatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    answer = enforcer("setup", *words.split())
    assert answer.code == code and "hint: " in answer.err


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=16))
def test_the_name_in_a_certificate_is_read_as_it_was_written(user: str) -> None:
    assert certificates.identity(identity(user, "g")) == (user, ["g"])


@given(st.integers(0, 400), st.binary(max_size=3), st.integers(0, 3))
def test_a_damaged_certificate_gives_a_name_or_a_value_error(at: int, new: bytes, gone: int) -> None:
    der = ssl.PEM_cert_to_DER_cert(NODE_1[: NODE_1.index(b"-----END CERTIFICATE-----") + 25].decode())
    with contextlib.suppress(ValueError):
        certificates.identity(ssl.DER_cert_to_PEM_cert(der[:at] + new + der[at + gone :]).encode())


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["name", "user", "x"]), inner),
    max_leaves=4,
)


@given(st.integers(0, 19), VALUES)
def test_any_value_in_a_kubeconfig_is_read_or_explained(tmp_path_factory, line: int, value: object) -> None:
    node = joined(tmp_path_factory.mktemp("node"))
    lines = node.kubeconfig.read_text().splitlines()
    lines[line] = f"{lines[line].partition(':')[0]}: {json.dumps(value)}"
    node.kubeconfig.write_text("\n".join(lines))
    with contextlib.suppress(EnforcerError):
        kubeconfig.read(node.kubeconfig)


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ("/mnt/disks/a rw - ext4 /dev/sdc1 rw", "holds /mnt/disks/a"),
        ("/k/plugins/a.b/c ro - ext4 /dev/sdc1 ro", "read-only"),
    ],
)
def test_a_volume_of_a_pod_stops_the_setup_if_the_node_mounts_it_too_or_nodes_may_share_it(tmp_path, other, why):
    machine, node = three_luns(Machine(tmp_path)), joined(tmp_path)
    of_pod = "/k/pods/0a/volumes/kubernetes.io~local-volume/pv rw - ext4 /dev/sdc1 rw"
    machine.mountinfo(f"30 1 8:33 / {of_pod}\n31 1 8:33 / {other}\n")
    with pytest.raises(EnforcerError, match=why):
        node.set_up()
