//! What a client has observed of its long waits. `patience` draws the conclusions.

use std::time::Duration;

use dfs_proto::time::Time;

#[derive(Debug, Default)]
pub(crate) struct WaitState {
    /// When the leader last replied.
    pub(crate) heard_at: Option<Time>,
    pub(crate) is_in_outage: bool,
    /// When the first and the latest notice of the current wait for a silent client arrived.
    pub(crate) notices: Option<(Time, Time)>,
    /// Either wait lasted at least until then.
    pub(crate) waited_until: Time,
    pub(crate) exit_began_at: Option<Time>,
}

impl WaitState {
    pub(crate) fn on_leader_reply(&mut self, now: Time) {
        let heard_at = self.heard_at.replace(now).unwrap_or(now);
        if std::mem::take(&mut self.is_in_outage) {
            self.waited_until = now;
            let seconds = now.since(heard_at).as_secs();
            tracing::warn!(seconds, "the cluster responds again; calls have stopped waiting");
        }
    }

    pub(crate) fn on_wait_notice(&mut self, now: Time) {
        if self.notices.is_none() {
            tracing::warn!("waiting for a client that is not responding; see `dfs status`");
        }
        let first = self.notices.map_or(now, |(first, _)| first);
        self.notices = Some((first, now));
        self.waited_until = now;
    }

    pub(crate) fn on_pause(&mut self, pause: Duration) {
        let times = [&mut self.heard_at, &mut self.exit_began_at];
        times.into_iter().flatten().for_each(|time| *time = *time + pause);
    }
}
