//! The interactive mode of `dfs top`: handles keys and redraws the screen while a background thread
//! polls the cluster. The terminal is restored on exit, on signals and on panics.
#![allow(clippy::disallowed_methods)] // Waits for keys and nodes.

use std::io;
use std::os::fd::AsFd;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread;
use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::wire::message::ClusterActivity;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use signal_hook::consts::SIGHUP;
use signal_hook::low_level;

use super::draw::{self, View};
use super::stats::{INTERVAL, SortOrder, Stats};
use crate::args::Global;
use crate::failure::Failure;
use crate::interrupt;
use crate::store::Store;

/// How long to wait for a key before checking for reports and signals again.
const KEY_INTERVAL: Duration = Duration::from_millis(100);

type Report = Result<Box<ClusterActivity>, Status>;

/// Runs until the user quits or a signal arrives.
pub(crate) fn run(global: &Global, store: &Store) -> Result<(), Failure> {
    let failed = |error| Failure::local("cannot use the terminal", &error);
    // A signal must not kill the process before the terminal is restored.
    interrupt::defer_exit().map_err(failed)?;
    let result = thread::scope(|scope| {
        let (sender, reports) = mpsc::sync_channel(1);
        let (stop, stopped) = mpsc::channel();
        scope.spawn(move || poll_cluster(global, store, &sender, &stopped));
        let _stop = PollerGuard { _stop: stop };
        // From here on, a panic restores the terminal before it prints its message.
        let mut terminal = ratatui::try_init()?;
        let result = event_loop(&mut terminal, &reports);
        exit_on_hangup();
        ratatui::restore();
        result
    });
    interrupt::raise_deferred_signal();
    result.map_err(failed)
}

/// Kills the process with SIGHUP if the terminal has hung up, for example because its window was
/// closed. Otherwise `event::poll` would retry forever, and `restore` would panic.
fn exit_on_hangup() {
    let keyboard = io::stdin();
    // poll(2) reports `POLLHUP` even if no events are requested.
    let mut watched = [PollFd::new(keyboard.as_fd(), PollFlags::empty())];
    if poll(&mut watched, PollTimeout::ZERO).is_ok_and(|found| found > 0) {
        let _ = low_level::emulate_default_handler(SIGHUP);
    }
}

fn event_loop(
    terminal: &mut ratatui::DefaultTerminal,
    reports: &Receiver<Report>,
) -> io::Result<()> {
    let mut state = State::default();
    while interrupt::check().is_ok() {
        reports.try_iter().for_each(|report| state.on_report(report));
        terminal.draw(|frame| {
            draw::draw(frame, state.stats.as_ref(), &state.view, state.note.as_deref())
        })?;
        if event::poll(KEY_INTERVAL)?
            && let Event::Key(key) = event::read()?
            && key.kind != KeyEventKind::Release
            && state.on_key(key)
        {
            break;
        }
    }
    Ok(())
}

/// Polls the cluster for reports. Runs on its own thread, so that keys work while nodes are
/// unresponsive.
fn poll_cluster(
    global: &Global,
    store: &Store,
    reports: &SyncSender<Report>,
    stopped: &Receiver<()>,
) {
    let mut reopened: Option<Store> = None;
    loop {
        exit_on_hangup();
        let store = reopened.as_ref().unwrap_or(store);
        // Drop this report if the previous one has not been drawn yet.
        let _ = reports.try_send(store.activity());
        if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        // Reconnect, because the cluster may come back or be replaced. If the secret is unreadable,
        // retry on the next iteration.
        if store.is_over()
            && let Ok(new) = Store::open_in_background(global)
        {
            reopened = Some(new);
        }
    }
}

/// Stops the [`poll_cluster`] thread on drop, including during a panic.
struct PollerGuard {
    _stop: Sender<()>,
}

impl Drop for PollerGuard {
    fn drop(&mut self) {
        interrupt::cancel_calls();
    }
}

/// State of the interactive screen.
#[derive(Default)]
struct State {
    view: View,
    /// The latest report, which is the baseline for the next rates.
    last: Option<Box<ClusterActivity>>,
    stats: Option<Stats>,
    note: Option<String>,
}

impl State {
    fn on_report(&mut self, report: Report) {
        match report {
            _ if self.view.is_paused => {}
            Ok(report) => {
                if let Some(last) = &self.last {
                    let mut stats = Stats::between(last, &report);
                    stats.sort(self.view.order);
                    self.stats = Some(stats);
                }
                (self.last, self.note) = (Some(report), None);
            }
            Err(status) => self.note = Some(format!("no response: {status}")),
        }
    }

    /// Handles a key press. Returns true to quit.
    fn on_key(&mut self, key: KeyEvent) -> bool {
        let view = &mut self.view;
        match key.code {
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return true,
            KeyCode::Char('q') => return true,
            KeyCode::Char('?' | 'h') => view.shows_help = !view.shows_help,
            KeyCode::Char(' ') => {
                view.is_paused = !view.is_paused;
                self.note = view.is_paused.then(|| "paused; press Space to resume".to_string());
            }
            KeyCode::Char('o') => view.order = SortOrder::Operations,
            KeyCode::Char('w') => view.order = SortOrder::Written,
            KeyCode::Char('r') => view.order = SortOrder::Read,
            KeyCode::Char('n') => view.order = SortOrder::Name,
            KeyCode::Up => self.move_selection(|index| index.checked_sub(1)),
            KeyCode::Down => self.move_selection(|index| Some(index + 1)),
            KeyCode::Enter => view.follows = view.selected.is_some(),
            KeyCode::Esc => (view.follows, view.shows_help) = (false, false),
            _ => {}
        }
        if let Some(stats) = &mut self.stats {
            stats.sort(self.view.order);
        }
        false
    }

    /// Moves the client selection by `step`, or selects the first client if none is selected.
    fn move_selection(&mut self, step: impl Fn(usize) -> Option<usize>) {
        let clients = self.stats.iter().flat_map(|stats| &stats.clients);
        let clients: Vec<u32> = clients.map(|row| row.client).collect();
        let selected = clients.iter().position(|&client| self.view.selected == Some(client));
        let next = selected.map_or(Some(0), step).and_then(|index| clients.get(index));
        self.view.selected = next.copied().or(self.view.selected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_replace_pause_hint() {
        let mut state = State::default();
        assert!(!state.on_key(KeyCode::Char(' ').into()));
        state.on_report(Err(Status::TimedOut));
        assert_eq!(state.note.as_deref(), Some("paused; press Space to resume"));
    }
}
