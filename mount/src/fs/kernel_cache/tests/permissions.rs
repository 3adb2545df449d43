//! The cases of [`KernelPermissions`] that the simulated kernel rarely or never reaches.

use super::*;

const VISIT: u64 = 5;
const CHECK: Token = Token(1);

fn with_mode(kind: FileKind, mode: u16) -> Attributes {
    Attributes { kind, mode, ..test_attributes() }
}

/// The kernel had the mode 644. The reply with 600 is held, and a visit is under way.
fn visiting(kind: FileKind) -> KernelPermissions {
    let (mut kernel, now) = (KernelPermissions::default(), seconds(0));
    kernel.is_enabled = true;
    for (mode, is_held) in [(0o644, false), (0o600, true)] {
        kernel.observe(now, &with_mode(kind, mode), Delivery::default(), true);
        assert_eq!(kernel.hold(now, CHECK, Some(INO), |_, _| unreachable!()), is_held);
    }

    assert_eq!(kernel.advance(now), [INO]);
    kernel.on_visit(VISIT, INO);
    kernel
}

fn report(kernel: &mut KernelPermissions, mode: u16) {
    kernel.on_visited(seconds(0), VISIT, INO, Permissions::of(&with_mode(FileKind::File, mode)));
    kernel.check_invariants();
}

#[test]
fn visit_proves_nothing_if_other_permissions_were_sent_meanwhile() {
    let mut kernel = visiting(FileKind::File);
    for mode in [0o640, 0o600] {
        kernel.observe(seconds(0), &with_mode(FileKind::File, mode), Delivery::default(), true);
    }
    report(&mut kernel, 0o600);
    assert_eq!(kernel.take_released(), []);

    assert_eq!(kernel.advance(seconds(0)), [INO]);
    kernel.on_visit(VISIT, INO);
    report(&mut kernel, 0o600);
    assert_eq!(kernel.take_released(), [CHECK]);
    assert!(!kernel.is_unverified(seconds(0), INO) && !kernel.has_work());
}

#[test]
fn file_is_unverified_while_the_kernel_keeps_the_old_mode() {
    let mut kernel = visiting(FileKind::File);
    for _ in 0..100 {
        kernel.on_visit(VISIT, INO);
        report(&mut kernel, 0o644);
        kernel.on_notified(seconds(0), VISIT, |_| true);
    }
    assert_eq!(kernel.take_released(), [CHECK]);
    assert!(kernel.is_unverified(seconds(100), INO) && !kernel.has_work());
}

#[test]
fn blocked_visit_releases_the_replies_and_still_counts() {
    let mut kernel = visiting(FileKind::File);
    while kernel.next_deadline() != Time::NEVER {
        kernel.advance(kernel.next_deadline());
    }
    assert_eq!(kernel.take_released(), [CHECK]);
    assert!(kernel.is_unverified(seconds(100), INO));

    // The open behind the released check may arrive only after the visit.
    report(&mut kernel, 0o600);
    assert_eq!([1, 100].map(|at| kernel.is_unverified(seconds(at), INO)), [true, false]);
}

#[test]
fn visits_of_an_unreachable_directory_end_a_while_after_each_change() {
    let mut kernel = visiting(FileKind::Directory);
    kernel.on_notified(seconds(0), VISIT, |_| false);
    assert_eq!(kernel.take_released(), [CHECK]);

    for (at, is_held) in [(100, true), (101, true), (110, true), (111, false)] {
        let now = seconds(at);
        kernel.observe(now, &with_mode(FileKind::Directory, 0o700), Delivery::default(), true);
        assert_eq!(kernel.hold(now, CHECK, Some(INO), |_, _| unreachable!()), is_held, "{at} s");
        kernel.give_up(now, INO, false);
    }
}
