//! Skips tests whose prerequisites are missing on this machine.
//!
//! libtest cannot skip a test at run time, so a skipped test prints `skipped: TEST: needs ...` and
//! passes. With `DFS_TESTS_REQUIRE_ALL=1`, a missing package fails the test instead. Missing
//! privileges and kernel features always skip, because they cannot be installed.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{AccessFlags, access, geteuid};

/// Returns from the calling test unless all [`Prerequisite`]s are met: `require!(Fuse, Git);`.
#[macro_export]
macro_rules! require {
    ($($prerequisite:ident),+) => {
        // The type name of a closure starts with the path of the enclosing function.
        let test = std::any::type_name_of_val(&|| ()).trim_end_matches("::{{closure}}");
        if $crate::should_skip(test, &[$($crate::Prerequisite::$prerequisite),+]) {
            return;
        }
    };
}

/// A privilege, kernel feature or external program. bash and coreutils are taken for granted.
#[derive(Clone, Copy)]
pub enum Prerequisite {
    /// UID 0 with `CAP_SYS_ADMIN`.
    Root,
    /// `/dev/fuse`. Implies `Root`, which the harness needs to force-unmount.
    Fuse,
    NetworkNamespaces,
    /// An ordinary user can create a user namespace, and mount in it.
    UserNamespaces,
    Cgroups,
    /// ID-mapped FUSE mounts.
    Idmap,
    Attr,
    Bsdtar,
    Busybox,
    Chromedriver,
    Cmake,
    /// A C compiler.
    Compiler,
    /// bzip2, xz and zstd.
    Compressors,
    Diff,
    Fio,
    Fusermount,
    Git,
    Ip,
    Make,
    Nft,
    /// Always optional, because its package is too large to install for one test.
    Npm,
    /// With its standard modules.
    Perl,
    Procps,
    Promtool,
    Python,
    Rsync,
    Sqlite,
    Sshd,
    Tar,
    UtilLinux,
    /// Virtual environments with pip, for `/usr/bin/python3`.
    Venv,
}

enum Missing {
    /// A Debian package.
    Package(&'static str),
    Feature(&'static str),
}

impl Prerequisite {
    fn missing(self) -> Option<Missing> {
        let feature = |name, present: bool| (!present).then_some(Missing::Feature(name));
        let package = |name, program| (!is_installed(program)).then_some(Missing::Package(name));
        match self {
            Self::Root => feature("root", geteuid().is_root())
                .or_else(|| feature("CAP_SYS_ADMIN", can_unshare(CloneFlags::CLONE_NEWUTS))),
            Self::Fuse => Self::Root.missing().or_else(|| {
                feature("/dev/fuse", File::options().write(true).open("/dev/fuse").is_ok())
            }),
            Self::NetworkNamespaces => {
                feature("network namespaces", can_unshare(CloneFlags::CLONE_NEWNET))
            }
            Self::UserNamespaces => {
                let mut probe = Command::new("unshare");
                probe.args(["--map-root-user", "--mount", "true"]).uid(1001).gid(1001);
                feature("user namespaces", succeeds(&mut probe))
            }
            Self::Cgroups => feature("cgroup v2", cgroup_root().is_some()),
            Self::Idmap => feature("Linux 6.12", kernel_is_at_least(6, 12)),
            Self::Attr => package("attr", "getfattr"),
            Self::Bsdtar => package("libarchive-tools", "bsdtar"),
            Self::Busybox => package("busybox", "busybox"),
            Self::Chromedriver => package("chromium-driver", "chromedriver"),
            Self::Cmake => package("cmake", "cmake"),
            Self::Compiler => package("gcc", "cc"),
            Self::Compressors => {
                package("bzip2", "bzip2").or(package("xz-utils", "xz")).or(package("zstd", "zstd"))
            }
            Self::Diff => package("diffutils", "diff"),
            Self::Fio => package("fio", "fio"),
            Self::Fusermount => package("fuse3", "fusermount3"),
            Self::Git => package("git", "git"),
            Self::Ip => package("iproute2", "ip"),
            Self::Make => package("make", "make"),
            Self::Nft => package("nftables", "/usr/sbin/nft"),
            Self::Npm => feature("npm", is_installed("npm")),
            // The essential package perl-base has `perl`, but few modules.
            Self::Perl => package("perl", "prove"),
            Self::Procps => package("procps", "pgrep"),
            Self::Promtool => package("prometheus", "promtool"),
            Self::Python => package("python3", "python3"),
            Self::Rsync => package("rsync", "rsync"),
            Self::Sqlite => package("sqlite3", "sqlite3"),
            Self::Sshd => package("openssh-server", "/usr/sbin/sshd"),
            Self::Tar => package("tar", "tar"),
            Self::UtilLinux => package("util-linux", "setpriv"),
            Self::Venv => {
                let mut probe = Command::new("/usr/bin/python3");
                probe.args(["-c", "import ensurepip"]);
                (!succeeds(&mut probe)).then_some(Missing::Package("python3-venv"))
            }
        }
    }
}

/// Reports any missing prerequisites and returns whether to skip `test`. Called by [`require!`].
pub fn should_skip(test: &str, prerequisites: &[Prerequisite]) -> bool {
    let require_all = std::env::var("DFS_TESTS_REQUIRE_ALL").is_ok_and(|value| value == "1");
    let name = |missing| match missing {
        Missing::Package(name) if require_all => panic!("{test}: needs the package {name}"),
        Missing::Package(name) | Missing::Feature(name) => name,
    };
    let mut missing: Vec<_> = prerequisites.iter().filter_map(|p| p.missing()).map(name).collect();
    missing.dedup();
    if !missing.is_empty() {
        // libtest would capture `eprintln!`. A single write keeps parallel tests' lines intact.
        let line = format!("skipped: {test}: needs {}\n", missing.join(", "));
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
    !missing.is_empty()
}

/// The mount point of the cgroup v2 hierarchy, if it is writable.
pub fn cgroup_root() -> Option<&'static Path> {
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
    roots.into_iter().find(|root| access(&root.join("cgroup.procs"), AccessFlags::W_OK).is_ok())
}

/// `program` is an absolute path or a name to look up in `PATH`.
fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Probes on a temporary thread, so that the caller stays in its namespaces.
fn can_unshare(flags: CloneFlags) -> bool {
    std::thread::spawn(move || unshare(flags).is_ok()).join().expect("the probe does not panic")
}

/// Whether the running kernel is this release of Linux or a later one.
pub fn kernel_is_at_least(major: u32, minor: u32) -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.split('.').map_while(|number| number.parse::<u32>().ok()).ge([major, minor])
}
