"""Checks the rendered Helm chart and kubernetes.yaml without a cluster. lint.sh runs this."""

import math
import subprocess
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import, unused-ignore]

TEMPLATE = ["helm", "template", "examples/deploy/chart"]


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def render(*args: str) -> list[Any]:
    text = subprocess.check_output([*TEMPLATE, *args])
    return [item for item in yaml.safe_load_all(text) if item]


DEFAULT = render("--name-template=dfs")
CUSTOM = render("--name-template=other", "--values=tests/chart/config/values.yaml")
MANIFEST = list(yaml.safe_load_all(Path("examples/deploy/kubernetes.yaml").read_text()))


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

    def test_image_tag_is_the_program_version(self) -> None:
        version = run("dfs-node", "--version").stdout.split()[1]
        for objects in DEFAULT, MANIFEST:
            self.assertIn(f"'dfs:{version}'", str(objects))


class Objects(unittest.TestCase):
    def test_peers_are_the_pods_of_the_stateful_set(self) -> None:
        for spec, _, container in workloads("dfs-node"):
            name = spec["serviceName"]
            peers = ",".join(f"{name}-{index}.{name}:7400" for index in range(spec["replicas"]))
            self.assertIn(f"--peers={peers}", container["args"])

    def test_nodes_and_mounts_are_not_stopped_automatically(self) -> None:
        for spec, pod, container in [*workloads("dfs-node"), *workloads("dfs-mount")]:
            self.assertEqual(spec["updateStrategy"]["type"], "OnDelete")
            self.assertTrue(pod["priorityClassName"])
            self.assertGreaterEqual(pod["terminationGracePeriodSeconds"], 300)
            self.assertNotIn("livenessProbe", container)

    def test_only_nodes_get_the_cluster_secret(self) -> None:
        for item in DEFAULT + MANIFEST:
            self.assertEqual("dfs-root" in str(item), item["kind"] == "StatefulSet")

    def test_mounts_run_everywhere_without_the_kubelet_directory(self) -> None:
        for _, pod, _ in workloads("dfs-mount"):
            self.assertEqual(pod["tolerations"], [{"operator": "Exists"}])
            self.assertNotIn("kubelet", str(pod["volumes"]))

    def test_custom_values_leave_no_defaults_behind(self) -> None:
        for default in "dfs.csi", "/var/lib/kubelet", "dfs-0", "max_replicas=2":
            self.assertIn(default, str(DEFAULT))
            self.assertNotIn(default, str(CUSTOM))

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
            ("nodes.memory", "1.5Gi"),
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
