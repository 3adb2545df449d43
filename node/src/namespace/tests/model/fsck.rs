//! Runs `dfs fsck` in small slices while the model test changes the namespace in between. The check
//! must terminate without false positives.

use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::fsck::{self, Probe};
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::fsck::{Check, Checked};

use super::ModelTest;

struct BusyProbe<'a> {
    test: &'a mut ModelTest,
    /// Probability, in tenths, that the namespace changes before a slice.
    busy: u64,
    /// Remaining changes. The model is too slow for more than a few hundred.
    steps: u64,
    slices: u64,
}

impl Probe for BusyProbe<'_> {
    fn map(&mut self) -> Result<ClusterMap, Status> {
        Ok(self.test.world.namespace.map().clone())
    }

    fn check(&mut self, node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
        self.slices += 1;
        if self.steps > 0 && self.test.random.below(10) < self.busy {
            self.steps -= 1;
            self.test.step();
        }
        match check {
            // Use slices of a few records instead of a thousand, to get more interleavings.
            Check::Tables { after } => {
                self.test.world.namespace.record_touched_chunks();
                Ok(Checked::Tables(Box::new(
                    self.test.world.namespace.check_tables(after.as_ref(), 7),
                )))
            }
            Check::Missing { .. } => {
                Ok(Checked::Missing { visited: 0, missing: Vec::new(), next: None })
            }
            Check::Unreferenced { .. } => Ok(Checked::Unreferenced {
                visited: 0,
                pending: 0,
                unreferenced: Vec::new(),
                next: None,
            }),
            check => {
                assert!(node.is_none() && check.is_for_leader());
                self.test.world.namespace.check(&check)
            }
        }
    }

    fn pause(&mut self, _: Duration) {}
}

#[test]
fn fsck_has_no_false_positives_under_concurrent_changes() {
    let mut slices = 0;
    let mut uncounted = 0;
    for seed in dfs_test_support::seeds(0..60) {
        let mut test = ModelTest::new(seed);
        (0..80).for_each(|_| test.step());
        for (busy, steps) in [(10, 120), (3, 50)] {
            let mut probe = BusyProbe { test: &mut test, busy, steps, slices: 0 };
            let report = fsck::run(&mut probe, Duration::ZERO).unwrap();
            slices += probe.slices;
            uncounted += report.uncounted;
            assert!(report.is_clean(), "seed {seed}: {report:?}");
        }
        let report = fsck::run(
            &mut BusyProbe { test: &mut test, busy: 0, steps: 0, slices: 0 },
            Duration::ZERO,
        )
        .unwrap();
        assert!(
            report.is_clean() && report.sums_compared && report.uncounted == 0,
            "seed {seed}, at rest: {report:?}"
        );
        assert_eq!(report.inodes, test.inodes.len() as u64);
    }
    assert!(
        slices > 5000,
        "only {slices} slices ran ({uncounted} records changed too often to check)"
    );
}
