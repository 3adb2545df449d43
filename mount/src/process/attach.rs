//! Connects the server to the kernel, through a new mount or one that this process takes over.

use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use crossbeam_channel::Receiver;
use dfs_proto::types::{ChunkHash, ClusterId};
use dfs_runtime::mountinfo::MountEntry;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;
use nix::unistd::geteuid;

use super::abort_on_exit::AbortOnExit;
use super::args::{Args, Cluster, KERNEL_FLAGS};
use super::connection::{self, Connection, Header, Locks};
use super::dead_mount::{self, MountState};
use super::guard::GuardLog;
use super::handover::{self, Failure, Shared};
use super::mounting::{self, Mount, print_notice};
use super::signals::Signal;
use super::{dependencies, earlier_sessions};
use crate::fs::handover::Predecessor;
use crate::fuse::handshake::Negotiated;
use crate::fuse::notifier::Notifier;
use crate::fuse::own_mount::OwnMount;
use crate::fuse::remote::Remote;
use crate::fuse::server::Input;
use crate::fuse::session::{Session, clone_device, read_message, wake_reader};
use crate::fuse::{FuseHandler, read_turns};

/// The first and the longest delay between attempts to take over. An attempt can pause the mount.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// A mounted file system that this process serves.
pub(super) struct ActiveMount {
    pub mount: Mount,
    pub session: Session,
    /// `None` if no other process can take over.
    pub shared: Option<Shared>,
    /// Without `shared`: aborts the FUSE connection if this process is killed. `None` if fusectl is
    /// not accessible.
    pub watchdog: Option<AbortOnExit>,
    /// `None` for a new mount.
    pub predecessor: Option<Predecessor>,
}

impl ActiveMount {
    /// Starts serving a mount that was taken over. After an error, it must be left to its guard.
    pub(crate) fn resume(&self, remote: &Remote, secret: Option<SecretFile>) -> Result<(), String> {
        match self.predecessor {
            Some(Predecessor::Dead) => earlier_sessions::end(remote, secret.as_ref())
                .map_err(|status| format!("cannot end the dead process's session: {status}"))?,
            Some(Predecessor::Retired) => {
                earlier_sessions::end_after_retirement(remote.clone(), secret)
            }
            None => {}
        }
        self.session.resume();
        Ok(())
    }
}

pub(super) struct Attachment<'a> {
    pub args: &'a Args,
    pub remote: &'a Remote,
    pub cluster: ClusterId,
    pub has_saves: bool,
    pub signals: &'a Receiver<Signal>,
    pub guard_log: GuardLog,
}

impl Attachment<'_> {
    /// Mounts or takes over. [`ActiveMount::resume`] must follow.
    pub(crate) fn run(&self) -> Result<ActiveMount, String> {
        let adopted = if self.args.replace { self.adopt()? } else { None };
        let active = adopted.map_or_else(|| self.mount(), Ok)?;

        if let Some(bytes) = self.args.read_ahead
            && let Err(error) = active.mount.set_read_ahead_to(bytes)
        {
            print_notice(&format!(
                "{}: read_ahead is ignored, because it needs root and a writable /sys: {error}",
                self.args.point.display()
            ));
        }
        Ok(active)
    }

    fn mount(&self) -> Result<ActiveMount, String> {
        if let Some(socket) = &self.args.supervised {
            connection::vacate(socket)
                .map_err(|reason| format!("--supervised {}: {reason}", socket.display()))?;
        }
        let (device, mount) = mounting::mount(&self.args.point, &self.args.options)?;
        let (session, shared) = self.start_on(&device.into(), &mount).inspect_err(|_| {
            let _ = mount.unmount();
        })?;
        let number = mount.connection_number().filter(|_| shared.is_none());
        let watchdog = number.map(AbortOnExit::start).transpose().inspect_err(|error| {
            tracing::info!(%error, "cannot watch the FUSE connection: if \
                this process is killed, programs that use the mount may block until umount -f")
        });
        session.resume();
        mount.set_read_ahead();
        mounting::await_root_permissions(&self.args.point);
        let watchdog = watchdog.ok().flatten();
        Ok(ActiveMount { mount, session, shared, watchdog, predecessor: None })
    }

    fn start_on(
        &self,
        mut device: &File,
        mount: &Mount,
    ) -> Result<(Session, Option<Shared>), String> {
        let failed = |error| format!("the kernel's FUSE handshake failed: {error}");
        let init = read_message(device).map_err(failed)?;
        let session = self.start_session(&init, &self.fixed_options(), None).map_err(failed)?;
        device.write_all(&session.init_reply).map_err(failed)?;
        session.attach(device).map_err(failed)?;
        self.start_notifier(device, &session, mount.device_number())
            .map_err(|error| format!("cannot start the notifier's threads: {error}"))?;
        // The data of embedded nodes ends with this process.
        if let Cluster::Embedded { .. } = self.args.cluster {
            return Ok((session, None));
        }
        let init_reply = session.init_reply.clone();
        let header = Header { init, init_reply, ..self.header(mount.device_number()) };
        let socket = self.args.supervised.as_deref();
        let shared = Shared::create(device, header, socket, &session, self.remote, &self.guard_log);
        match (shared, socket) {
            (Ok(shared), _) => Ok((session, Some(shared))),
            (Err(error), Some(_)) => Err(format!("--supervised: {error}")),
            (Err(error), None) => {
                print_notice(&format!(
                    "{}: this mount has no guard, so it cannot be replaced or recovered after a \
                    crash: {error}",
                    self.args.point.display()
                ));
                Ok((session, None))
            }
        }
    }

    /// Takes over the mount at the mount point. Returns `None` if there is room for a new one.
    fn adopt(&self) -> Result<Option<ActiveMount>, String> {
        let Args { point, wait, .. } = self.args;
        let shown = point.display();
        // An attempt may take a minute.
        let timeout = |length| Timeout::new(length).with_step(Duration::from_secs(120));
        let break_after = self.args.break_locks_after;
        let mut lock_patience = break_after.map(timeout);
        let mut patience = timeout(*wait);
        let mut long_patience =
            timeout(*wait.max(&(self.args.timeouts.startup + break_after.unwrap_or_default())));
        let mut delay = RETRY_DELAY_MIN;
        let mut prepared = None;
        let mut last_reason = String::new();
        let paths = [&self.args.secret_file, &self.args.supervised].map(Option::as_deref);
        while let Some(entry) = mounting::topmost(point)? {
            dependencies::check(&entry, &paths)
                .map_err(|reason| format!("{shown}: cannot take over the mount: {reason}"))?;
            // The first attempt waits briefly, which is enough for short-lived locks.
            let breaks_locks =
                !last_reason.is_empty() && lock_patience.as_mut().is_some_and(Timeout::is_over);
            let locks = if breaks_locks { Locks::Break } else { Locks::Respect };
            let (reason, is_over) = match self.try_adopt(&entry, locks, &mut prepared) {
                Ok(mounted) => return Ok(Some(mounted)),
                Err(Failure::Incompatible(reason)) => {
                    prepared = None;
                    if dead_mount::probe(point) == MountState::Dead {
                        print_notice(&format!("{shown}: cannot take over the mount: {reason}"));
                        return mounting::check_point(point).map(|_| None);
                    }
                    (reason, patience.is_over())
                }
                Err(Failure::Mismatch(reason)) => (reason, patience.is_over()),
                Err(Failure::Temporary(reason)) => (reason, long_patience.is_over()),
            };
            if is_over {
                return Err(format!("{shown}: cannot take over the mount: {reason}"));
            }
            if reason != last_reason && self.signals.is_empty() {
                print_notice(&format!("{shown}: waiting to take over the mount: {reason}"));
                last_reason = reason;
            }
            if self.signals.recv_timeout(delay).is_ok() {
                return Err("interrupted before the mount was taken over".into());
            }
            delay = RETRY_DELAY_MAX.min(2 * delay);
        }
        Ok(None)
    }

    /// `prepared` keeps the threads and the guard for the next attempt.
    fn try_adopt(
        &self,
        entry: &MountEntry,
        locks: Locks,
        prepared: &mut Option<ActiveMount>,
    ) -> Result<ActiveMount, Failure> {
        let socket = self.args.supervised.as_deref();
        if let Some(user) = entry.user().filter(|user| *user != geteuid().as_raw()) {
            return Err(Failure::Mismatch(format!("it belongs to user {user}")));
        }
        let connection = handover::find(socket, &self.header(&entry.device()), self.has_saves)?;
        let kept_options = self.compare_options(entry, &connection)?;
        // The other process may have no path to the mount, with which to notice its own pause.
        let _waker = (!connection.is_orphaned).then(|| wake_reader(entry.point.clone()));
        let is_current = |ActiveMount { mount, .. }: &ActiveMount| {
            mount.device_number() == entry.device() && mount.top_path().is_some()
        };
        if !prepared.as_ref().is_some_and(is_current) {
            let negotiated = Negotiated::parse(&connection.header.init_reply)
                .map_err(|reason| Failure::foreign(socket, reason))?;
            let Header { init, options, .. } = &connection.header;
            let session = self.start_session(init, options, Some(negotiated))?;
            session.attach(&clone_device(&connection.device)?)?;
            self.start_notifier(&connection.device, &session, &entry.device())?;
            let mount = Mount::adopt(entry, connection.device.try_clone()?);
            let shared = Some(Shared::new(connection, socket, self.remote, &self.guard_log)?);
            *prepared =
                Some(ActiveMount { mount, session, shared, watchdog: None, predecessor: None });
        }
        let shared = prepared.as_mut().and_then(|it| it.shared.as_mut()).expect("just prepared");
        let offer = shared.request_token(locks)?;
        if !self.signals.is_empty() {
            return Err(Failure::Temporary("interrupted".into()));
        }
        let predecessor = shared.take_over(&offer, self.cluster)?;
        let mut mounted = prepared.take().expect("just prepared");
        mounted.predecessor = Some(predecessor);
        offer.report_serving();
        tracing::info!(?predecessor, "took over the mount");
        kept_options.inspect(|notice| print_notice(notice));
        Ok(mounted)
    }

    /// Fails if the kernel applies other options than the requested ones. A crashed mount is
    /// recovered nevertheless, with the notice that this returns.
    fn compare_options(
        &self,
        entry: &MountEntry,
        connection: &Connection,
    ) -> Result<Option<String>, Failure> {
        let options = &self.args.options;
        let found = list_options(&connection.header.options, |name, _| {
            entry.has_option(name) || entry.has_mount_flag(name)
        });
        let wanted =
            list_options(&self.fixed_options(), |_, flag| options.applied_flags() & flag != 0);
        if found == wanted {
            return Ok(None);
        }
        let reason =
            format!("its options {found} cannot change to {wanted}; remount or unmount it");
        match connection.is_orphaned {
            true => {
                Ok(Some(format!("{}: recovered the mount, but {reason}", entry.point.display())))
            }
            false => Err(Failure::Mismatch(reason)),
        }
    }

    /// The options that last for the life of a mount.
    fn fixed_options(&self) -> String {
        let fixed = self.args.options.fixed();
        let noacl = self.args.noacl.then_some("noacl");
        Vec::from_iter(fixed.split_terminator(',').chain(noacl)).join(",")
    }

    fn header(&self, device_number: &str) -> Header {
        let nodes = match &self.args.cluster {
            Cluster::Nodes(nodes) => Vec::from_iter(nodes.iter().map(ToString::to_string)),
            Cluster::Embedded { .. } => Vec::new(),
        };
        Header {
            cluster: self.cluster.to_string(),
            nodes: ChunkHash::of(nodes.join(",").as_bytes()).to_string(),
            device_number: device_number.into(),
            options: self.fixed_options(),
            ..Header::default()
        }
    }

    fn start_session(
        &self,
        init: &[u8],
        fixed_options: &str,
        negotiated: Option<Negotiated>,
    ) -> io::Result<Session> {
        let has = |wanted| fixed_options.split(',').any(|option| option == wanted);
        let mut handler = FuseHandler::new(self.remote.server.clone(), has("idmap"));
        handler.ignores_acls = has("noacl");
        handler.negotiated = negotiated;
        let threads = if self.args.threads > 0 { read_turns::THREADS } else { 1 };
        Session::start(handler, init, threads, !self.args.nopoll)
    }

    fn start_notifier(&self, device: &File, session: &Session, number: &str) -> io::Result<()> {
        let server = self.remote.server.clone();
        let on_invalidated = move |id, has_inode| {
            let input = if has_inode { Input::Invalidated(id) } else { Input::UnknownInode(id) };
            server.send_blocking(input).is_ok()
        };
        let mut notifier = Notifier::start(device.try_clone()?.into(), on_invalidated)?;
        notifier.features = session.features.clone();
        crate::fuse::mount_points::set_device(number);
        let connection = std::sync::Arc::downgrade(&notifier.device);
        let own_mount = OwnMount::new(self.args.point.clone(), number.into(), connection)?;
        notifier.own_mount = Some(own_mount.into());
        let _ = self.remote.server.send_blocking(Input::Notifier(notifier));
        Ok(())
    }
}

/// Lists the kernel flags that are set, followed by the `fixed` options.
fn list_options(fixed: &str, is_set: impl Fn(&str, libc::c_ulong) -> bool) -> String {
    let flags = KERNEL_FLAGS.iter().filter_map(|&(on, off, flag)| match is_set(on, flag) {
        // The kernel adds `relatime` by itself, and these are not worth refusing a replacement.
        _ if on.ends_with("time") => None,
        true => Some(on),
        false => (on == "ro").then_some(off),
    });
    Vec::from_iter(flags.chain(fixed.split_terminator(','))).join(",")
}
