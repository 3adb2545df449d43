//! Tells the cluster what [its record](dfs_proto::wire::mount_risks) of this mount cannot
//! take from the delegations. No request waits for a report.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::mount_risks::{Risk, RiskReport};

use super::Fs;

/// Each report costs a log entry, so the risk goes down at most this often.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

impl Fs {
    /// Called after each input. The lease renewals make sure that there is one every second.
    pub(super) fn review_risk(&mut self, now: Time) {
        if self.translator.losses.errors.has_ever_lost() {
            self.report_risk(now, Risk::LostChanges);
        } else if now >= self.risk_review_at {
            let has_pages = self
                .mappings
                .twins()
                .mappable_files()
                .any(|ino| self.kernel_cache.may_be_dirty(ino));
            self.report_risk(now, if has_pages { Risk::MappedStores } else { Risk::None });
        }
    }

    pub(super) fn report_risk(&mut self, now: Time, risk: Risk) {
        self.risk_review_at = now + REVIEW_INTERVAL;
        let last = self.environment.risk_report;
        if last.risk == risk || last.risk == Risk::LostChanges {
            return;
        }

        let report = RiskReport { revision: last.revision + 1, risk };
        self.environment.risk_report = report;
        self.core.report_risk(now, report);
    }
}
