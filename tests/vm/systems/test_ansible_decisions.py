# SPDX-License-Identifier: GPL-2.0-or-later
"""The decisions of the Ansible role, with the real ansible-playbook and no machine. test_ansible.py has real nodes."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from lab_ansible_site import NODES, PACKAGE_MODULE, PASSWORD, SCRIPTS, STATUS, Site, copy_role

from enforcer.cli.setup import etcd_checks
from enforcer.policy.editing.generate import LEASE_DEFAULTS
from enforcer.settings import Settings
from tools.lab.systems import ansible

RULE = '[[rule]]\nid = "san"\n'
MARK = "# The Ansible role mount_enforcer has written this file.\n"
NEWER = "mount-enforcer_2.0_all.deb"
LOGIN = {"ca": "pem", "username": "node", "password": PASSWORD, "settings": {"store": {"ttl": "60s"}}}


@pytest.fixture
def site(tmp_path: Path) -> Site:
    made = Site(tmp_path)
    copy_role(tmp_path)
    made.put("library", "stand_in.py", PACKAGE_MODULE)
    made.put(".", "ansible.cfg", "[connection]\npipelining = true\n")
    made.put(".", "10-site.toml", RULE)
    made.put(".", NEWER)
    for node in NODES:
        home = tmp_path / node
        scripts = {f"usr/sbin/{name}": f'echo {node} {name} "$@" >> ../calls\n{SCRIPTS[name]}' for name in SCRIPTS}
        scripts["python"] = f'cd {home}; PATH={home}/usr/sbin:$PATH exec {sys.executable} -S "$@"'
        for name, text in scripts.items():
            made.put(node, name, f"#!/bin/sh\n{text}\n")
            (home / name).chmod(0o755)
        (home / "var/cache").mkdir(parents=True)
        made.put(node, "var/lib/enforcer/etcd-cluster.json")
        made.put(node, "etc/enforcer/enforcer.toml")
        made.put(node, "etc/enforcer/policy.d/10-site.toml", "# generated\n")
        made.put(node, "package", "mount-enforcer installed 1.0\n")
        made.put(node, "unit", "active\ndisabled\n")
        made.put(node, "who.json", '{"boot_id": "b", "leases": [], "trouble": ""}')
        made.tell(node)
    return made


def fault(code: str, **more: object) -> list[dict[str, object]]:
    return [{"code": code, "accepted": False, "severity": "critical", "message": "", "remedy": ""} | more]


@pytest.mark.parametrize(("serial", "limit", "founds"), [(0, "node-*", True), (1, "", False), (0, "node-1", False)])
def test_only_a_play_that_sees_all_hosts_founds_a_cluster_and_promotes_at_once(
    site: Site, serial: int, limit: str, founds: bool
) -> None:
    for node in NODES:
        site.leave_cluster(node)
    assert site.play(f"--limit={limit}", serial=serial, enforce=True)
    assert site.ran("enforcer setup .*--new") == ["node-1"] * founds
    assert len(site.ran("enforcer policy promote")) == 2 * founds


@pytest.mark.parametrize("ca", ["", "pem"])
def test_a_play_that_may_not_found_the_cluster_names_limit_and_serial(site: Site, ca: str) -> None:
    site.leave_cluster("node-2")
    site.put("node-2", "no-cluster", etcd_checks.no_such_cluster_error(Settings(), Mock(others=())).hint)
    assert not site.play(serial=1, order="reverse_inventory", ca=ca) and "without --limit and serial" in site.output


@pytest.mark.parametrize(("member", "new"), [NODES, NODES[::-1]])
def test_a_member_whose_daemon_is_down_keeps_the_founder_from_founding(site: Site, member: str, new: str) -> None:
    site.leave_cluster(new)
    (site.place / member / "status.json").unlink()
    site.play()
    assert len(site.ran("enforcer setup")) == 2 and site.ran("enforcer setup .*--new") == []


def test_each_node_shows_its_promotion_even_if_one_skips_a_rule(site: Site) -> None:
    site.answer("node-1", "policy promote", removed=["scratch"], warnings=["/san may stay unmounted"])
    site.answer("node-2", "policy promote", 1, skipped=[{"rule": "db", "message": "fstab:3", "remedy": "edit it"}])
    assert not site.play(enforce="y")
    for line in ("look local: scratch", "warning: /san may stay unmounted", "skipped: db: fstab:3; edit it"):
        assert line in site.output


def test_a_critical_finding_of_a_node_itself_stops_the_next_batch(site: Site) -> None:
    site.tell("node-1", findings=fault("of-a-later-version"))
    assert not site.play(enforce=True, serial=1) and "node-1 has of-a-later-version" in site.output
    assert "node-2" not in site.ran("")


def test_findings_between_nodes_and_the_trial_of_a_new_node_fail_the_play_after_the_last_batch(site: Site) -> None:
    site.leave_cluster("node-1")
    found = fault("policy-audit") + fault("peer-unguarded", subject="node-2.san")
    site.tell("node-1", store={"kind": "sqlite"}, findings=found + fault("unguarded-here", subject="node-1.san"))
    assert not site.play(enforce=True, serial=1) and site.ran("enforcer policy promote") == ["node-2"]
    assert re.search("node-1 has policy-audit.*peer-unguarded.*unguarded-here.*serial or --limit", site.output)


def test_a_finding_passes_if_it_is_accepted_or_about_another_host_or_soon_over(site: Site) -> None:
    lasting = fault("peer-unguarded", subject="node-2.san") + fault("boot-fails", accepted=True)
    site.put("node-1", "later.json", json.dumps(STATUS | {"findings": lasting + fault("alone", severity="warning")}))
    site.tell("node-1", findings=fault("no-session"))
    site.put(
        "node-1", "answer status --json", "[ $(grep -c 'enforcer status' ../calls) = 5 ] && mv later.json status.json"
    )
    assert site.play("--limit=node-1", enforce=True, wait=30)


def test_a_new_lun_gets_its_rule_before_the_promotion_and_is_not_reloaded_in_mode_audit(site: Site) -> None:
    site.put("node-1", "answer policy generate", f"printf '\n{RULE}'; exit")
    site.put("node-1", "answer policy promote", "grep -q san etc/enforcer/policy.d/10-site.toml || exit")
    site.put("node-2", "answer policy generate", "exit")
    before = site.files()
    assert site.play(enforce=True, add_luns=True) and site.ran(".*reload") == []
    assert site.files() == before | {"node-1/etc/enforcer/policy.d/10-site.toml": f"# generated\n\n{RULE}"}


@pytest.mark.parametrize("report", ["", "{}"])
def test_a_new_lun_that_is_not_promoted_stays_refused(site: Site, report: str) -> None:
    site.put("node-1", "answer policy generate", f"printf '\n{RULE}'; exit")
    site.put("node-1", "answer policy promote", f"printf '{report}'; ! grep -rq san etc; exit")
    site.put("node-2", "answer policy generate", "exit")
    before = site.files()
    assert not site.play(enforce=True, add_luns=True)
    assert site.files() == before and len(site.ran(".*policy reload")) == 1


@pytest.mark.parametrize(("enforce", "options"), [("", ""), (False, " --audit"), ("no", " --audit"), (True, "")])
def test_a_new_node_enforces_unless_the_variable_is_false(site: Site, enforce: object, options: str) -> None:
    for node in NODES:
        site.leave_cluster(node)
    assert site.play(enforce=enforce, exempt=["wwn-0x5a"])
    assert site.ran(f"enforcer setup .*--cluster=san-1 --exempt=wwn-0x5a{options}(?: --new)?$") == [*NODES]


def test_new_nodes_join_one_at_a_time(site: Site) -> None:
    for node in NODES:
        site.leave_cluster(node)
        site.put(node, "answer setup --json", "mkdir ../joining && sleep 2 && rmdir ../joining || exit")
    assert site.play(founder="")


def test_a_second_run_and_a_node_that_joins_protected_ones_start_no_trial(site: Site) -> None:
    site.leave_cluster("node-2")
    assert site.play(enforce=False) and site.ran(".*(?:--audit|promote)") == []


def test_a_new_node_enforces_an_own_policy_and_is_judged_by_it_first(site: Site) -> None:
    for node in NODES:
        site.leave_cluster(node)
    site.put(".", "10-site.toml", LEASE_DEFAULTS)
    assert site.play(policy=["10-site.toml"]) and "audit" not in str(site.files())
    for node in NODES:
        first, *_ = re.findall(f"^{node} enforcer setup .*", (site.place / "calls").read_text(), re.MULTILINE)
        assert re.search(r"policy.d --dir=\S+/10-site.toml --dry-run", first)


def test_a_new_node_whose_policy_was_held_back_fails_the_play_with_two_writers(site: Site) -> None:
    site.leave_cluster("node-2")
    site.put("node-2", "later.json", json.dumps(STATUS | {"findings": fault("two-writers")}))
    site.answer("node-2", "dry", enforces=True)
    site.put(
        "node-2", "answer setup --json", 'case "$*" in *dry-run) . "./answer dry";; esac; mv later.json status.json'
    )
    assert not site.play("--limit=node-2", policy=["10-site.toml"]) and "node-2 has two-writers" in site.output


@pytest.mark.parametrize("variables", [{}, LOGIN], ids=["held-back", "settings"])
def test_a_new_node_with_an_own_policy_joins_the_trial_of_nodes_outside_the_play(
    site: Site, variables: dict[str, Any]
) -> None:
    site.leave_cluster("node-2")
    site.tell("node-2", store={"kind": "sqlite"}, guarded={}, findings=fault("policy-audit"))
    site.answer("node-2", "dry", enforces=True, others_record=True)
    site.put("node-2", "answer setup --json", 'case "$*" in *dry-run) . "./answer dry";; esac')
    assert site.play("--limit=node-2", policy=["10-site.toml"], **variables)
    assert "00-ansible-audit" in str(site.files()) and "so this one does too" in site.output


def test_an_own_policy_only_records_until_the_variable_enforces(site: Site) -> None:
    for node in NODES:
        site.leave_cluster(node)
    for enforce in (False, ""):
        assert site.play(policy=["10-site.toml"], enforce=enforce, **LOGIN)
        assert sum('mode = "audit"' in text for text in site.files().values()) == 2
    assert site.play(policy=["10-site.toml"], enforce=True, **LOGIN)
    assert sum('mode = "audit"' in text for text in site.files().values()) == 0


@pytest.mark.parametrize("mark", ["", MARK], ids=["set-up", "role"])
def test_rules_that_only_record_are_a_trial_unless_the_role_has_written_them(site: Site, mark: str) -> None:
    site.tell("node-1", guarded={"enforce": 0, "audit": 1})
    site.put("node-1", "etc/enforcer/policy.d/10-site.toml", f"{RULE}\n{mark}")
    assert site.play("--limit=node-1", policy=["10-site.toml"])
    assert ("00-ansible-audit" in str(site.files())) == (not mark)


@pytest.mark.parametrize(("trouble", "reloads"), [("objects", 0), ("reload-fails", 4)])
def test_both_nodes_keep_the_old_policy_if_one_does_not_take_the_new(site: Site, trouble: str, reloads: int) -> None:
    site.put("node-2", trouble)
    site.put(".", "20-more.toml", RULE)
    before = site.files()
    assert not site.play(policy=["10-site.toml", "20-more.toml"])
    assert '"node-2 did not take' in site.output
    assert site.files() == before and len(site.ran("systemctl reload")) == reloads
    assert list(site.place.glob("node-*/var/cache/*")) == []


def test_no_node_gets_a_policy_with_which_one_would_not_boot(site: Site) -> None:
    harmless = fault("boot-unmounted", severity="warning", message="fstab:2") + fault("boot-fails", accepted=True)
    site.answer("node-1", "policy check", boot=harmless)
    site.answer("node-2", "policy check", boot=fault("boot-fails", message="fstab:3"))
    before = site.files()
    assert not site.play(policy=["10-site.toml"], **LOGIN) and '"node-2 did not take' in site.output
    assert "warning: fstab:2" in site.output and "critical: fstab:3" in site.output
    assert site.files() == before and site.ran("(?:systemctl reload|enforcer setup --fstab)") == []


def test_the_boot_of_a_new_node_is_checked_once_its_settings_name_etcd(site: Site) -> None:
    site.leave_cluster("node-2")
    site.answer("node-2", "later", boot=fault("boot-fails"))
    site.put(
        "node-2", "answer setup --json", 'case "$*" in *dry-run) ;; *) cp answer?later "answer policy check"; esac'
    )
    assert not site.play(policy=["10-site.toml"], enforce=True) and '"node-2 did not take' in site.output
    assert [name[:6] for name, text in site.files().items() if 'mode = "audit"' in text] == ["node-2"]


def test_a_new_node_gets_the_hold_into_its_images_once_its_own_policy_enforces(site: Site) -> None:
    site.leave_cluster("node-2")
    assert site.play(policy=["10-site.toml"], enforce=True)
    steps = re.findall(
        "^node-2 enforcer policy (check --json|reload)", (site.place / "calls").read_text(), re.MULTILINE
    )
    assert steps == ["check --json", "reload"]
    assert site.ran("enforcer policy reload") == ["node-2"]


def test_check_mode_edits_no_fstab_and_adds_no_rule(site: Site) -> None:
    site.tell("node-1", findings=fault("policy-audit"))
    site.answer("node-1", "policy show", rules=[])
    before = site.files()
    assert site.play("--check", "--limit=node-1", enforce=True, fstab=True, add_luns=True) and site.files() == before
    assert site.ran("enforcer setup --fstab --dry-run") and site.ran(".*(?:--yes|promote|reload)") == []


def test_fstab_is_edited_on_request_before_the_new_policy_is_checked(site: Site) -> None:
    site.leave_cluster("node-1")
    lines = [{"place": "fstab:2", "old": "defaults", "new": "x-enforcer"}]
    services = [{"unit": "db.service", "target": "/san", "remedy": ""}]
    left = [{"place": "fstab:3", "message": "swap", "remedy": ""}]
    site.answer("node-1", "setup --fstab", 1, files=["fstab"], lines=lines, services=services, left=left)
    assert site.play("--limit=node-1", policy=["10-site.toml"], enforce=True, fstab=True)
    assert site.ran(r"enforcer setup --fstab --yes --json --dir=(?:\S+) --dir=.*\n.*policy check --json")
    assert site.ran("enforcer setup --fstab --yes --json$") and "audit" not in str(site.files())
    for line in ("fstab:2 becomes: x-enforcer", "db.service would not wait for /san", "fstab:3 cannot wait: swap"):
        assert line in site.output


def test_without_its_variable_a_rebuild_counts_as_a_change_and_a_failed_one_only_shows_its_finding(site: Site) -> None:
    site.tell("node-1", findings=fault("boot-starts-stack", severity="warning", remedy="run it"))
    site.answer("node-1", "policy promote", files=[], rebuilt=["/boot/initrd.img-6.12"])
    assert site.play("--limit=node-1", enforce=True) and site.ran(".*hold") == []
    assert "run it" in site.output and "rebuilt: /boot/initrd.img-6.12" in site.output and "changed=1" in site.output


def test_the_hold_follows_fstab_and_the_promotion_and_counts_as_a_change_only_if_it_says_so(site: Site) -> None:
    for node in NODES:
        site.leave_cluster(node)
    site.answer("node-1", "setup --hold", changed=True, stacks=["md array data"], notes=["rebuild kdump"])
    site.answer("node-2", "setup --hold", changed=False)
    assert site.play(enforce=True, fstab=True, hold=True)
    steps = re.findall("^node-1 .*(--fstab|promote|--hold --yes)", (site.place / "calls").read_text(), re.MULTILINE)
    assert steps == ["--fstab", "promote", "--hold --yes"]
    assert re.findall(r"^(node-.) +: ok=\d+ +changed=(\d+)", site.output, re.MULTILINE) == [
        *zip(NODES, "10", strict=True)
    ]
    assert "by itself with the hold: md array data" in site.output and "note: rebuild kdump" in site.output


def test_the_hold_waits_for_the_end_of_the_trial(site: Site) -> None:
    site.tell("node-1", guarded={"enforce": 0, "audit": 1})
    assert site.play(hold=True) and site.ran("enforcer setup --hold") == ["node-2"]
    assert "takes effect once this node enforces" in site.output


def test_a_hold_that_is_refused_or_breaks_off_fails_the_play_with_the_reason(site: Site) -> None:
    site.answer("node-1", "setup --hold", 1, left=[{"message": "fstab:2 needs it", "remedy": "add x-enforcer"}])
    site.put("node-2", "answer setup --hold", "echo dracut has failed >&2; exit 1")
    assert not site.play(hold=True)
    assert re.search(r'fatal: .node-1.*\n *"msg": "fstab:2 needs it; add x-enforcer', site.output)
    assert re.search(r'fatal: .node-2.*\n *"msg": " *dracut has failed', site.output)


def test_a_package_without_the_hold_is_called_too_old(site: Site) -> None:
    said = "enforcer setup: error: there is no option '--hold'"  # as 0.5.0 does
    site.put("node-1", "answer setup --hold", f'echo "{said}" >&2; exit 2')
    assert not site.play("--limit=node-1", hold=True) and "too old for mount_enforcer_hold" in site.output


@pytest.mark.parametrize("fstab", [False, True])
def test_check_mode_only_tries_the_hold_and_passes_a_line_that_the_play_would_edit(site: Site, fstab: bool) -> None:
    site.answer("node-1", "setup --hold", 1, left=[{"message": "fstab:2 needs it", "remedy": "add x-enforcer"}])
    assert site.play("--check", "--limit=node-1", hold=True, fstab=fstab) == fstab
    assert site.ran("enforcer setup --hold --dry-run") and site.ran(".*--yes") == []
    assert "fstab:2 needs it; add x-enforcer" in site.output


def test_a_new_node_is_judged_by_its_new_settings(site: Site) -> None:
    site.leave_cluster("node-2")
    judge = 'for word; do case $word in --config=*) file=${word#*=};; esac; done; grep -q cut "$file" || exit'
    site.put("node-2", "answer setup --json", f"file=etc/enforcer/enforcer.toml; {judge}")
    assert site.play("--limit=node-2", ca="pem", settings={"lost": {"cut": "6s"}})


def test_a_lost_login_replaces_no_settings(site: Site) -> None:
    old = 'kind = "etcd"\nendpoints = ["https://127.0.0.1:1"]\nca = "/ca"\nusername = "node"\npassword_file = "/word"\n'
    for node in NODES:
        site.put(node, "etc/enforcer/enforcer.toml", f"[store]\n{old}")
    before = site.files()
    assert not site.play(**LOGIN | {"username": "", "password": ""})
    assert "lack username, password_file in" in site.output and site.files() == before


def test_settings_that_are_written_but_not_in_force_are_reloaded(site: Site) -> None:
    assert site.play(**LOGIN)
    site.tell("node-2", files={"not_reloaded": ["findings.accept"]})
    assert site.play(**LOGIN) and site.ran("systemctl reload") == ["node-2"]


def test_an_empty_policy_and_an_interrupted_installation_are_named(site: Site) -> None:
    site.put(".", "10-site.toml", '# [[rule]]\n# multi_attached = "lease"\n')
    site.put("node-2", "package", "mount-enforcer half-configured 1.0\n")
    assert not site.play(policy=["10-site.toml"]) and site.ran("enforcer") == []
    assert re.search('"msg": .*is empty.*has no rule.*dpkg --configure -a', site.output)


def test_values_may_be_encrypted_empty_numbers_or_strings(site: Site) -> None:
    site.put(".", "word", "word-of-the-vault")
    vault = "--vault-password-file=word"
    password = PASSWORD + " {{ 'and' }} {#"
    said = ansible.run(
        site.place, "ansible-vault", "encrypt_string", vault, password, "Yes", "https://a:1, https://b:1"
    )
    secret, yes, urls = re.findall(r"!vault \|\n(?: +\S+\n?)+", said.stdout.replace("Encryption successful", "\n"))
    settings = (
        f"\n keeper:\n store: {{ttl: }}\n fencing:\n  n:\n   agent: /usr/bin/true\n   options:\n    password: {secret}"
    )
    written = {"password": secret, "enforce": yes, "etcd": urls, "settings": settings}
    site.put(".", "vault.yml", "".join(f"mount_enforcer_{name}: {text}\n" for name, text in written.items()))
    empty = dict.fromkeys(["state", "package", "founder", "cert", "key", "purge", "wait"])
    assert site.play(
        vault, "-e@vault.yml", policy="10-site.toml", cluster=7, version=1.0, username=8, ca="pem", **empty
    )
    files = site.files()
    assert files["node-1/etc/enforcer/ansible-etcd.password"] == password
    assert f'"password" = "{password}"' in files["node-1/etc/enforcer/enforcer.toml"]
    assert files["node-1/etc/enforcer/policy.d/10-site.toml"].startswith(RULE)
    assert site.ran("enforcer setup --json --etcd=https://a:1,https://b:1 --cluster=7 --username=8 ")


def test_each_value_of_the_wrong_kind_is_named_and_not_shown(site: Site) -> None:
    wrong = {"enforce": "maybe", "state": "gone", "wait": "3m", "etcd": {"a": 1}, "cluster": ["a"], "ca": "ca.pem"}
    wrong |= {"password": [PASSWORD], "settings": f"[store]\n{PASSWORD}"}
    assert not site.play(**wrong) and site.ran("") == []
    assert set(re.findall(r"mount_enforcer_(\w+) must be", site.output)) == set(wrong)


def test_an_upgrade_takes_one_node_at_a_time_and_a_file_needs_no_repository(site: Site) -> None:
    assert site.play(package=NEWER)
    first, checked, second = site.ran("(?:package|enforcer status)")[:3]
    assert first == checked != second and len(site.ran("package")) == 2


@pytest.mark.parametrize("serial", [0, 1])
def test_an_upgrade_stops_at_a_node_with_a_fault_and_so_does_the_next_run(site: Site, serial: int) -> None:
    for node in NODES:
        site.tell(node, findings=fault("reservation-missing"))
    assert not site.play(serial=serial, package=NEWER) and len(site.ran("package")) == 1
    assert not site.play(serial=serial, package=NEWER) and site.ran("package") == []


def test_an_old_daemon_under_the_new_package_fails_the_play(site: Site) -> None:
    for node in NODES:
        site.put(node, "package", "mount-enforcer installed 2.0\n")
    assert not site.play(package=NEWER) and "RETRYING" in site.output


@pytest.mark.parametrize("who", ["", '{"boot_id": "b", "leases": [], "trouble": "etcd is silent"}'])
def test_no_node_loses_the_package_while_one_cannot_list_its_leases(site: Site, who: str) -> None:
    site.put("node-1", "who.json", who)
    if not who:
        (site.place / "node-1/who.json").unlink()
    assert not site.play(state="absent") and "may hold leases" in site.output and site.ran("package") == []


def test_a_removal_in_batches_is_refused(site: Site) -> None:
    assert not site.play(state="absent", serial=1) and "without serial" in site.output and site.ran("package") == []


def test_an_installation_that_is_not_the_package_is_not_removed(site: Site) -> None:
    site.put("node-1", "package")
    assert not site.play(state="absent") and "not from the package" in site.output and site.ran("package") == []


def test_a_purge_deletes_only_the_credentials_of_the_role_and_the_old_settings(site: Site) -> None:
    for name in ("ansible-node.key", "ansible-mine", "enforcer.toml.1~"):
        site.put("node-1", f"etc/enforcer/{name}")
    assert site.play(state="absent", purge=True) and len(site.ran("package")) == 2
    left = sorted(path.name for path in (site.place / "node-1/etc/enforcer").iterdir())
    assert left == ["ansible-mine", "enforcer.toml", "policy.d"]
