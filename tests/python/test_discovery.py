"""Which cluster and key a file system uses."""

from pathlib import Path

import pytest

import dfs
from support import CAN_MOUNT, command, mounted, run_script


@pytest.mark.skipif(not CAN_MOUNT, reason="needs FUSE")
def test_inherited_secret_yields_in_a_mount(fs: dfs.FileSystem, tmp_path: Path) -> None:
    mount, other_key = tmp_path / "mount", str(tmp_path / "key")
    mount.mkdir()
    command("keygen", other_key)
    fs.pipe("/file", b"data")
    with mounted(mount):
        run_script(f"""
            import pytest
            del os.environ["DFS_NODES"]
            os.environ["DFS_SECRET_FILE"] = {other_key!r}
            os.chdir({str(mount)!r})
            assert dfs.FileSystem().cat("/file") == b"data"
            with pytest.raises(OSError, match="secret"):
                dfs.FileSystem(secret_file={other_key!r}).cat("/file")
        """)
