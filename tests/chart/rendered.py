"""Checks the rendered Helm chart and kubernetes.yaml without a cluster. lint.sh runs this."""

import math
import shutil
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import, unused-ignore]

TEMPLATE = ["helm", "template", "examples/deploy/chart"]
NO_SPREADING = "--set=nodes.topologySpreadConstraints=null"


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def render(*args: str) -> list[Any]:
    text = subprocess.check_output([*TEMPLATE, *args])
    return [item for item in yaml.safe_load_all(text) if item]


DEFAULT = render("--name-template=dfs")
CUSTOM = render("--name-template=other", "--values=tests/chart/config/values.yaml")
MANIFEST = list(yaml.safe_load_all(Path("examples/deploy/kubernetes.yaml").read_text()))


def find(objects: list[Any], kind: str, name: str = "") -> Any:
    [found] = [it for it in objects if it["kind"] == kind and it["metadata"]["name"].endswith(name)]
    return found


def workloads(program: str) -> Iterator[tuple[Any, Any, Any]]:
    """Yields the workload spec, pod spec and container of each use of the program."""
    found = False
    for item in DEFAULT + CUSTOM + MANIFEST:
        if item["kind"] in ("StatefulSet", "DaemonSet", "Deployment"):
            pod = item["spec"]["template"]["spec"]
            if pod["containers"][0].get("command", ["dfs-node"]) == [program]:
                found = True
                yield item["spec"], pod, pod["containers"][0]
    assert found, f"nothing runs {program}"


class Commands(unittest.TestCase):
    def setUp(self) -> None:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.scratch = scratch.name
        Path(self.scratch, "mnt").mkdir()
        run("dfs", "keygen", f"{self.scratch}/secret").check_returncode()

    def args(self, container: Any, name: str = "machine") -> list[str]:
        """The container's arguments, with its variables set to `name` and volumes redirected."""
        text = "\n".join(container["args"])
        for variable in container.get("env", []):
            text = text.replace(f"$({variable['name']})", name)
        self.assertNotIn("$(", text)
        for volume in container["volumeMounts"]:
            text = text.replace(f"{volume['mountPath']}/", f"{self.scratch}/")
        return text.replace("--wait=1h", "--wait=0s").split("\n")

    def test_node_accepts_arguments_and_agrees_with_memory_limit(self) -> None:
        for spec, _, container in workloads("dfs-node"):
            args = self.args(container, f"{spec['serviceName']}-0")
            result = run("dfs-node", *args, "--memory-limit")
            self.assertEqual(result.returncode, 0, result.stderr)
            limits = container["resources"]["limits"]
            self.assertEqual(limits["memory"], f"{math.ceil(int(result.stdout) / 2**20)}Mi")
            self.assertEqual(limits, container["resources"]["requests"])

    def test_mount_gets_as_far_as_connecting(self) -> None:
        for _, _, container in workloads("dfs-mount"):
            result = run("dfs-mount", *self.args(container))
            self.assertEqual(result.returncode, 1, result.stderr)
            self.assertRegex(result.stderr, r"cannot resolve \w+-0\.")

    def test_backup_examples_get_as_far_as_connecting(self) -> None:
        examples = Path("examples/deploy/chart/examples")
        _, cron = yaml.safe_load_all((examples / "backup.yaml").read_text())
        restore = yaml.safe_load((examples / "restore.yaml").read_text())
        for pod in cron["spec"]["jobTemplate"]["spec"]["template"], restore:
            [container] = pod["spec"]["containers"]
            self.assertIn(f"'{container['image']}'", str(DEFAULT))
            container["args"][:0] = container["command"]
            self.assertIn("cannot resolve dfs-0.", run(*self.args(container)).stderr)

    def test_driver_starts(self) -> None:
        for _, _, container in workloads("dfs-csi"):
            command = ["timeout", "60", "dfs-csi", *self.args(container)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as driver:
                assert driver.stdout
                line = driver.stdout.readline()
                driver.terminate()
            self.assertEqual(line, f"ready endpoint={self.scratch}/csi.sock\n")

    def test_checks_allow_first_sync_but_not_blind_uninstall(self) -> None:
        for name, code in ("check-upgrade", 0), ("check-uninstall", 1):
            [container] = find(DEFAULT, "Job", name)["spec"]["template"]["spec"]["containers"]
            args = [arg.replace("=15s", "=100ms") for arg in self.args(container)]
            self.assertEqual(run("dfs-csi", *args).returncode, code)

    def test_upgrade_check_knows_installed_values(self) -> None:
        installed = find(DEFAULT, "ConfigMap")
        variables = [f"{key}={value}" for key, value in installed["data"].items()]
        for change in "nodes.count=2", "csi.driverName=other":
            job = find(render("--name-template=dfs", f"--set={change}"), "Job", "check-upgrade")
            [container] = job["spec"]["template"]["spec"]["containers"]
            [source] = container["envFrom"]
            self.assertEqual(source["configMapRef"]["name"], installed["metadata"]["name"])
            args = [arg.replace("=15s", "=100ms") for arg in self.args(container)]
            self.assertIn(change.split("=")[0], run("env", *variables, "dfs-csi", *args).stderr)

    def test_image_tag_is_the_program_version(self) -> None:
        version = run("dfs-node", "--version").stdout.split()[1]
        for objects in DEFAULT, MANIFEST:
            self.assertIn(f"'dfs:{version}'", str(objects))


class Objects(unittest.TestCase):
    def test_nodes_and_mounts_know_their_machine(self) -> None:
        source = {"fieldRef": {"fieldPath": "spec.nodeName"}}
        for _, _, container in [*workloads("dfs-node"), *workloads("dfs-mount")]:
            self.assertIn({"name": "DFS_MACHINE", "valueFrom": source}, container["env"])

    def test_peers_are_the_pods_of_the_stateful_set(self) -> None:
        for spec, _, container in workloads("dfs-node"):
            name = spec["serviceName"]
            peers = ",".join(f"{name}-{index}.{name}:7400" for index in range(spec["replicas"]))
            self.assertIn(f"--peers={peers}", container["args"])

    def test_nodes_and_mounts_are_not_stopped_without_a_successor(self) -> None:
        surge = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
        for spec, pod, container in [*workloads("dfs-node"), *workloads("dfs-mount")]:
            if "--supervised" in str(container["args"]):
                self.assertEqual(spec["updateStrategy"], surge)
            else:
                self.assertEqual(spec["updateStrategy"]["type"], "OnDelete")
            self.assertTrue(pod["priorityClassName"])
            self.assertGreaterEqual(pod["terminationGracePeriodSeconds"], 300)
            self.assertNotIn("livenessProbe", container)

    def test_mounts_are_not_rolled_on_request_or_without_a_probe(self) -> None:
        for value in "mount.updateStrategy.type=OnDelete", "mount.options=http=127.0.0.1:9000":
            spec = find(render(f"--set={value}"), "DaemonSet", "mount")["spec"]
            self.assertEqual(spec["updateStrategy"], {"type": "OnDelete"})

    def test_rollout_breaks_locks_only_on_request(self) -> None:
        def mount(value: str) -> str:
            return str(find(render(f"--set=mount.breakLocksAfter={value}"), "DaemonSet", "mount"))

        self.assertNotIn("--break-locks-after", str(find(DEFAULT, "DaemonSet", "mount")))
        self.assertIn("--break-locks-after=0s", mount("0s"))
        self.assertNotIn("--break-locks-after", mount("never"))

    def test_only_nodes_get_the_cluster_secret(self) -> None:
        for item in DEFAULT + MANIFEST:
            self.assertEqual("dfs-root" in str(item), item["kind"] == "StatefulSet")

    def test_mounts_run_everywhere_without_the_kubelet_directory(self) -> None:
        for _, pod, _ in workloads("dfs-mount"):
            self.assertEqual(pod["tolerations"], [{"operator": "Exists"}])
            self.assertNotIn("kubelet", str(pod["volumes"]))

    def test_autoscaler_leaves_daemons_running(self) -> None:
        for item in DEFAULT + CUSTOM + MANIFEST:
            if item["kind"] == "DaemonSet":
                annotations = item["spec"]["template"]["metadata"]["annotations"]
                key = "cluster-autoscaler.kubernetes.io/enable-ds-eviction"
                self.assertEqual(annotations[key], "false")

    def test_volumes_are_republished_unless_that_repeats_a_chown(self) -> None:
        self.assertTrue(find(DEFAULT, "CSIDriver")["spec"]["requiresRepublish"])
        self.assertFalse(find(CUSTOM, "CSIDriver")["spec"]["requiresRepublish"])

    def test_mount_probe_uses_its_listener(self) -> None:
        for objects, port in (DEFAULT, 7480), (CUSTOM, 9000):
            [mount] = find(objects, "DaemonSet", "mount")["spec"]["template"]["spec"]["containers"]
            self.assertEqual(str(mount["args"]).count("http="), 1)
            self.assertIn(f"http=0.0.0.0:{port}", str(mount["args"]))
            self.assertEqual(mount["ports"], [{"name": "http", "containerPort": port}])
            self.assertEqual(mount["readinessProbe"]["httpGet"]["port"], "http")

    def test_common_metadata_is_everywhere_but_in_selectors(self) -> None:
        for item in CUSTOM:
            spec = item.get("spec", {})
            for metadata in item["metadata"], spec.get("template", item)["metadata"]:
                self.assertEqual(metadata["labels"]["cost-center"], "1000000")
                self.assertEqual(metadata["labels"]["app.kubernetes.io/name"], "dfs")
                self.assertEqual(metadata["annotations"]["example.com/audited"], "true")
            self.assertNotIn("cost-center", str(spec.get("selector")))

    def test_placement_rules_add_to_the_required_ones(self) -> None:
        spec = find(CUSTOM, "StatefulSet")["spec"]
        pod = spec["template"]["spec"]
        [rules] = pod["affinity"]["podAntiAffinity"].values()
        selectors = [rule["labelSelector"] for rule in rules + pod["topologySpreadConstraints"]]
        self.assertEqual(selectors, [{"matchLabels": {"app": "database"}}, *[spec["selector"]] * 2])

    def test_released_defaults_are_enough(self) -> None:
        with tempfile.TemporaryDirectory() as chart:
            shutil.copytree(TEMPLATE[-1], chart, dirs_exist_ok=True)
            shutil.copy("tests/chart/config/released-values.yaml", f"{chart}/values.yaml")
            text = subprocess.check_output(["helm", "template", "dfs", chart])
        reused = [item for item in yaml.safe_load_all(text) if item]
        # Such an upgrade also keeps the sidecars' images.
        released = yaml.safe_load(Path("tests/chart/config/released-values.yaml").read_text())
        images = released["csi"]["sidecars"]
        kept = [f"--set=csi.sidecars.{name}={image}" for name, image in images.items()]
        self.assertEqual(reused, render("--name-template=dfs", NO_SPREADING, *kept))

    def test_common_spellings_are_accepted(self) -> None:
        for argument, expected in [
            ("--set=nodes.memory=1.5Gi", "--memory=1536MiB"),
            ("--set=nodes.memory=2GiB", "--memory=2048MiB"),
            ("--set=nodes.memory=8G", "--memory=7629MiB"),
            ("--set=nodes.memory=500 MB", "--memory=476MiB"),
            ("--set=nodes.memory=1Ti", "--memory=1048576MiB"),
            ("--set-string=nodes.count=4", "'replicas': 4"),
            ("--set-json=nodes.cpu=0.5", "'cpu': '0.5'"),
            ("--set-json=image.tag=20260101", "'dfs:20260101'"),
            ("--set=image.digest=sha256:ab", "'dfs:0.8.0@sha256:ab'"),
            ("--set=imagePullSecrets={a}", "[{'name': 'a'}]"),
            ("--set=nodeSelector.fast=true", "'fast': 'true'"),
            ("--set=mount.options=idmap", "max_replicas=2,idmap'"),
            ("--set=mount.compress=true", "max_replicas=2,compress'"),
            ("--set=mount.buffered=true", "max_replicas=2,buffered'"),
            ("--set=mount.durable=true", "max_replicas=2,durable'"),
            ("--set=mount.options=null", "max_replicas=2'"),
        ]:
            self.assertIn(expected, str(render(argument)), argument)

    def test_custom_values_leave_no_defaults_behind(self) -> None:
        for default in "dfs.csi", "/var/lib/kubelet", "dfs-0", "max_replicas=2":
            self.assertIn(default, str(DEFAULT))
            self.assertNotIn(default, str(CUSTOM))

    def test_saves_go_to_the_claim(self) -> None:
        self.assertNotIn("saves", str(find(DEFAULT, "StatefulSet")))
        pod = find(CUSTOM, "StatefulSet")["spec"]["template"]["spec"]
        [node] = pod["containers"]
        self.assertLessEqual({"--saves=/saves/", "--save-every=5m"}, set(node["args"]))
        self.assertIn("--save-keep=3", node["args"])
        self.assertIn({"name": "saves", "mountPath": "/saves"}, node["volumeMounts"])
        claim = {"name": "saves", "persistentVolumeClaim": {"claimName": "backups"}}
        self.assertIn(claim, pod["volumes"])

    def test_snapshots_are_opt_in(self) -> None:
        for word in "VolumeSnapshotClass", "csi-snapshotter", "volumesnapshotcontents":
            self.assertNotIn(word, str(DEFAULT))
            self.assertIn(word, str(CUSTOM))

    def test_parameters_are_exact_strings(self) -> None:
        [parameters] = [item["parameters"] for item in CUSTOM if item["kind"] == "StorageClass"]
        self.assertEqual(parameters, {"uid": "1000", "mode": "0770", "maxFiles": "1000000"})

    def test_invalid_values_are_rejected_by_name(self) -> None:
        for key, value in [
            ("nodes.count", "0"),
            ("nodes.memory", "4096"),
            ("nodes.memory", "4gigs"),
            ("nodes.memory", "Gi"),
            ("nodes.cpu", "one"),
            ("nodes.replica", "3"),
            ("nodes.saves.every", "0s"),
            ("nodes.saves.keep", "0"),
            ("storageclass", "fast"),
            ("image.pullPolicy", "always"),
            ("csi.fsGroupPolicy", "true"),
            ("storageClass.mountOptions", "{suid}"),
            ("storageClass.parameters.maxFiles", "1M"),
            ("nodes.replicas", "9"),
            ("mount.options", "{idmap,snapdir}"),
            ("csi.driverName", "a/b"),
            ("storageClass.parameters.mode", "504"),
            ("storageClass.parameters.owner", "me"),
        ]:
            result = run(*TEMPLATE, f"--set={key}={value}")
            self.assertNotEqual(result.returncode, 0, key)
            self.assertIn(key.split(".")[-1], result.stderr)


if __name__ == "__main__":
    unittest.main()
