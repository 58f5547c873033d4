# SPDX-License-Identifier: GPL-2.0-or-later
"""The chart as Helm 3 and 4 lint and render it, and the archive of its image. No cluster is asked."""

from __future__ import annotations

import hashlib
import json
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from enforcer import __version__
from enforcer.chart import places, values
from enforcer.settings.sections import SECTIONS
from tools.lab.kubernetes import programs
from tools.lab.kubernetes.chart import CHART, Helm
from tools.lab.kubernetes.control_plane import GROUP, MANIFEST
from tools.packaging import image

OLDEST = "--kube-version=1.30.0"


@pytest.fixture(params=programs.HELM)
def helm(request: pytest.FixtureRequest, tmp_path: Path) -> Helm:
    try:
        return Helm(tmp_path, major=request.param)
    except programs.NoKubernetes as missing:
        pytest.skip(str(missing))


def rendered(helm: Helm, **given: object) -> list[dict[str, Any]]:
    return list(filter(None, yaml.safe_load_all(helm.run("template", OLDEST, str(CHART), **given))))


def pod_of(helm: Helm, **given: object) -> dict[str, Any]:
    return next(each for each in rendered(helm, **given) if each["kind"] == "DaemonSet")["spec"]["template"]


def test_helm_lint_finds_nothing(helm: Helm) -> None:
    assert "0 chart(s) failed" in helm.run("lint", "--strict", OLDEST, str(CHART))


def test_the_chart_has_the_whole_manifest_and_helm_keeps_all_of_it(helm: Helm) -> None:
    kept = [each for each in rendered(helm) if each["kind"] not in ("DaemonSet", "ServiceAccount")]
    keep = {"helm.sh/resource-policy": "keep", "argocd.argoproj.io/sync-options": "Prune=false,Delete=false"}
    assert all(each["metadata"].pop("annotations") == keep for each in kept)
    shipped = list(filter(None, yaml.safe_load_all(MANIFEST.read_text())))
    assert len(kept) == len(shipped) and all(each in kept for each in shipped), f"cp {MANIFEST} {CHART}/files"


def test_the_pod_gets_the_values_as_they_were_written(helm: Helm) -> None:
    policy = '# {{ fail "x" }} $(NODE) <no value> "\\n\' é \U0001f4be\n---\nkind: Pod\n\t\n'
    settings = {"daemon": {"number": 12_000_000, "list": ["a: b"]}}
    text = pod_of(helm, policy=policy, audit=True, settings=settings, removeFrom=["n1"])["metadata"]["annotations"][
        f"{GROUP}/values"
    ]
    assert repr(values.parse(text, "n1").settings["daemon"]["number"]) == "12000000"
    assert values.parse(text, "n1") == values.Values(policy, settings, remove=True, audit=True)


def test_the_default_values_ask_for_nothing_and_name_the_image_of_this_version(helm: Helm) -> None:
    pod = pod_of(helm)
    assert values.parse(pod["metadata"]["annotations"][f"{GROUP}/values"], "n1") == values.Values()
    (container,) = pod["spec"]["containers"]
    assert container["image"] == f"{image.REPOSITORY}:{__version__}"
    assert container["startupProbe"]["exec"]["command"][0] == f"{places.CURRENT}/{places.PYTHON}"
    assert not any("hostPath" in volume for volume in pod["spec"]["volumes"]), "a copy of a mount keeps its lease"


def test_empty_values_have_their_defaults(helm: Helm) -> None:
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    removed = {"tolerations": None, "priorityClassName": None, "resources": None}
    usual = rendered(helm, **removed)
    assert rendered(helm, **dict.fromkeys([*defaults, "global"])) == usual
    inner = {"image": dict.fromkeys(defaults["image"], ""), "settings": {"keeper": None}, "nodeSelector": {"a": None}}
    assert rendered(helm, **removed, **inner, maxUnavailable="", probeSeconds="", remove="") == usual


def test_a_parent_chart_can_name_and_switch_it(helm: Helm, tmp_path: Path) -> None:
    parent = tmp_path / "site"
    shutil.copytree(CHART, parent / "charts/mount-enforcer")
    needed = {"name": "mount-enforcer", "version": "*", "alias": "gate", "condition": "gate.enabled"}
    about = {"apiVersion": "v2", "name": "site", "version": "1.0.0", "dependencies": [needed]}
    (parent / "Chart.yaml").write_text(json.dumps(about))
    (parent / "values.yaml").write_text("global: {a: b}\ngate: {enabled: true, policy: null, image: null}\n")
    assert list(filter(None, yaml.safe_load_all(helm.run("template", OLDEST, str(parent))))) == rendered(helm)
    assert rendered(helm, enabled=False) == []


def test_the_pod_takes_affinity_labels_and_annotations_but_keeps_its_own(helm: Helm) -> None:
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}
    labels = {"cost": 12_000_000, "app.kubernetes.io/name": "other"}
    pod = pod_of(helm, affinity=affinity, podLabels=labels, podAnnotations={"inject": False, f"{GROUP}/values": "{}"})
    assert pod["spec"]["affinity"] == affinity
    assert pod["metadata"]["labels"] == {"cost": "12000000", "app.kubernetes.io/name": "mount-enforcer"}
    assert pod["metadata"]["annotations"] == pod_of(helm)["metadata"]["annotations"] | {"inject": "false"}


def test_the_pod_has_no_rights_and_the_chart_lets_nobody_change_a_taint(helm: Helm) -> None:
    objects = rendered(helm)
    assert {subject["name"] for each in objects for subject in each.get("subjects", ())} == {"system:nodes"}
    rules = [rule for each in objects for rule in each.get("rules", ()) if rule["apiGroups"] != [GROUP]]
    assert rules == [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]


def test_a_rollout_can_go_past_nodes_that_are_down(helm: Helm) -> None:
    daemon_set = next(each for each in rendered(helm, maxUnavailable="10%") if each["kind"] == "DaemonSet")
    assert daemon_set["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] == "10%"


@pytest.mark.parametrize(
    "given",
    [
        {"polcy": ""},
        {"policy": "\n"},
        {"remove": "false"},
        {"image": {"tag": 1}},
        {"settings": {"store": {"kind": "sqlite"}}},
    ],
    ids=str,
)
def test_a_mistyped_value_is_an_error(helm: Helm, given: dict[str, object]) -> None:
    with pytest.raises(RuntimeError, match="schema"):
        rendered(helm, **given)


def test_the_chart_keeps_up_with_the_version_and_the_sections_of_the_settings() -> None:
    about = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (about["version"], about["appVersion"]) == (__version__, __version__)
    offered = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]["properties"]
    assert SECTIONS.keys() ^ offered.keys() == {"node", "paths", "fencing"}


def test_each_part_of_the_archive_is_found_by_its_digest(tmp_path: Path) -> None:
    (tmp_path / "top/opt").mkdir(parents=True)
    with tarfile.open(image.pack(tmp_path / "top", tmp_path)) as archive:

        def part(named: dict[str, Any]) -> bytes:
            data = archive.extractfile(f"blobs/{named['digest'].replace(':', '/')}").read()
            assert (f"sha256:{hashlib.sha256(data).hexdigest()}", len(data)) == (named["digest"], named["size"])
            return data

        manifest = json.loads(part(json.load(archive.extractfile("index.json"))["manifests"][0]))
        assert part(manifest["layers"][0]).startswith(b"opt/")
        assert json.loads(part(manifest["config"]))["rootfs"]["diff_ids"] == [manifest["layers"][0]["digest"]]
