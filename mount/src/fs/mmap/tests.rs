//! Drives [`Mappings`] with one file, without a client or a kernel.

use dfs_client::Call;
use dfs_proto::types::{ByteRange, SessionId};
use dfs_proto::wire::namespace::Op;

use super::barriers::Pending;
use super::interface::{FileFacts, WriteDelegation};
use super::stores::OVERTAKEN;
use super::*;
use crate::fs::requests::{Context, Reply};

const INO: InodeId = InodeId(5);
const HANDLE: Handle = Handle(1);
const PAGE: u64 = 4096;

struct Scene {
    mappings: Mappings,
    file: FileFacts,
    now: Time,
    token: u64,
}

impl Scene {
    /// Opens a file that has cached pages. Returns the actions before the reply.
    fn open(delegation: WriteDelegation) -> (Scene, Vec<Action>) {
        let mappings = Mappings::new(&Config::new(Vec::new(), SessionId(1)), Default::default());
        let file = FileFacts { delegation, has_pages: true, is_leased: true, ..Default::default() };
        let mut scene = Scene { mappings, file, now: Time(1), token: 0 };

        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        scene.request(Request::Open { ino: INO, mode });
        let actions = scene.reply(Reply::Opened(HANDLE));
        (scene, actions)
    }

    /// Reports an event, and returns its actions and those of the steps that are then due.
    fn on<R>(&mut self, event: impl FnOnce(&mut Mappings, &Facts) -> R) -> Vec<Action> {
        let facts = Facts {
            now: self.now,
            has_lease: true,
            queues_writebacks: false,
            file: &|_| self.file,
            is_direct_write: &|_| false,
            misses_dirty_pages: &|_, _| false,
            moves_file: &|_, _| false,
        };
        event(&mut self.mappings, &facts);
        self.mappings.advance_waits(&facts);
        self.mappings.advance_claims(&facts);
        self.mappings.advance_writebacks(&facts);
        self.mappings.check_invariants();

        let mut actions = self.mappings.take_actions();
        actions.retain(|it| !matches!(it, Action::Count(_) | Action::Waiting { .. }));
        actions.retain(|it| !matches!(it, Action::MayHaveStores));
        actions
    }

    fn request(&mut self, request: Request) -> Vec<Action> {
        self.token += 1;
        let (token, context) = (self.token, Context { uid: 0, gid: 0, pid: 1 });
        self.on(|mappings, facts| {
            mappings.on_request(facts, token, 1, &request);
            mappings.admit(facts, Pending::new(token, context, request))
        })
    }

    fn reply(&mut self, reply: Reply) -> Vec<Action> {
        let token = self.token;
        self.on(|it, facts| it.on_reply(facts, token, &reply).map(|ino| it.evict_twins(facts, ino)))
    }

    /// Reads a page of sevens.
    fn read(&mut self, page: u64) -> Vec<Action> {
        let range = ByteRange { offset: page * PAGE, length: PAGE };
        self.request(Request::Read { ino: INO, handle: HANDLE, range, paged: true });
        self.reply(Reply::Bytes(vec![7; PAGE as usize].into()))
    }

    /// Writes the first page back, with a store into its first byte.
    fn write_back(&mut self) -> Vec<Action> {
        let (bytes, kind) =
            ([&[1][..], &[7; PAGE as usize - 1]].concat().into(), WriteKind::Mapped);
        self.request(Request::Write {
            ino: INO,
            handle: HANDLE,
            offset: 0,
            bytes,
            kind,
            sync: false,
        })
    }

    fn answer(&mut self, actions: &[Action], reply: dfs_client::Reply) -> Vec<Action> {
        let call =
            |it: &Action| if let Action::Call(purpose, _) = *it { Some(purpose) } else { None };
        let purpose = actions.iter().find_map(call).expect("a call");
        self.on(|mappings, facts| mappings.on_call_done(facts, purpose, Ok(reply)))
    }
}

fn written_bytes(actions: &[Action]) -> usize {
    let [Action::Write { writeback, .. }] = actions else { panic!("{actions:?}") };
    writeback.parts.iter().map(|part| part.bytes.len()).sum()
}

#[test]
fn older_pages_are_dropped_or_pin_the_delegation() {
    assert!(matches!(Scene::open(WriteDelegation::None).1[..], [Action::MarkStale { .. }]));
    assert!(matches!(Scene::open(WriteDelegation::Recalled).1[..], [Action::MarkStale { .. }]));
    assert!(matches!(Scene::open(WriteDelegation::Valid).1[..], [Action::PinDelegation(INO)]));
}

#[test]
fn an_open_waits_only_briefly_for_the_delegation() {
    let (mut scene, _) = Scene::open(WriteDelegation::Requested);
    scene.mappings.discard_handle(HANDLE);
    scene.file.cached_bytes = 1 << 30;

    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    let actions = scene.request(Request::Open { ino: INO, mode });
    assert!(matches!(actions[..], [Action::RequestDelegation(INO)]));

    scene.now = scene.now + Duration::from_secs(1);
    assert!(matches!(scene.on(Mappings::on_deadline)[..], [Action::Start(_)]));
}

#[test]
fn an_open_does_not_take_the_delegation_for_pages_whose_twins_would_fit() {
    let (mut scene, _) = Scene::open(WriteDelegation::None);
    scene.mappings.discard_handle(HANDLE);
    scene.file.cached_bytes = scene.mappings.twin_budget as u64 / 2;

    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    let actions = scene.request(Request::Open { ino: INO, mode });
    assert!(actions.is_empty(), "{actions:?}");
}

#[test]
fn a_twin_stays_until_its_page_is_dropped() {
    let (mut scene, _) = Scene::open(WriteDelegation::None);
    scene.mappings.set_twin_budget(3 * PAGE as usize);
    scene.read(0);
    assert!(scene.read(1).is_empty(), "twins that fit need no delegation");

    let [Action::RequestDelegation(INO), Action::Drain { id, .. }] = scene.read(2)[..] else {
        panic!("nothing is evicted")
    };
    assert_eq!(written_bytes(&scene.write_back()), 1);

    scene.on(|mappings, facts| mappings.on_drained(facts, id));
    assert!(!scene.mappings.twins.has_twin(INO, 0) && scene.mappings.twins.has_twin(INO, 2 * PAGE));
}

#[test]
fn a_claim_replaces_a_delegation_whose_drain_is_blocked() {
    let (mut scene, _) = Scene::open(WriteDelegation::Valid);
    scene.file.is_pinned = true;
    scene.read(0);
    assert_eq!(written_bytes(&scene.write_back()), PAGE as usize);
    let writeback = scene.token;

    scene.file.delegation = WriteDelegation::Recalled;
    let actions = scene.on(|mappings, facts| mappings.on_recall(facts, 9, INO));
    let [Action::Drain { id, .. }, _, Action::RecallProgress { id: 9 }] = actions[..] else {
        panic!("{actions:?}")
    };
    let claim = scene.on(|mappings, facts| mappings.on_deadlock(facts, id, &[]));
    assert!(matches!(
        scene.answer(&claim, dfs_client::Reply::Done)[..],
        [Action::Recall { id: 9, .. }]
    ));

    scene.file = FileFacts::default();
    let actions = scene.on(|mappings, facts| mappings.on_written(facts, writeback, Ok(()), None));
    assert!(matches!(actions[..], [Action::Reply { .. }]), "the claim outlasts the writeback");
    let actions = scene.on(|mappings, facts| mappings.on_drained(facts, id));
    assert!(matches!(actions[..], [Action::Call(_, Call::Op(Op::ReleaseStores(_)))]));
}

#[test]
fn late_stores_give_way_only_to_writes_of_their_bytes() {
    for (found, is_lost) in [([7, 2], false), ([1, 7], false), ([2, 7], true)] {
        let (mut scene, _) = Scene::open(WriteDelegation::None);
        scene.read(0);
        scene.write_back();
        let token = scene.token;

        let actions =
            scene.on(|it, facts| it.on_written(facts, token, Err(Status::TimedOut), None));
        assert!(matches!(actions[..], [Action::Detached(INO), Action::Reply { .. }]));
        scene.now = scene.now + Duration::from_secs(10);
        let claim = scene.on(Mappings::on_deadline);
        let check = scene.answer(&claim, dfs_client::Reply::Done);
        let actions = scene.answer(&check, dfs_client::Reply::Bytes(found.to_vec().into()));

        match is_lost {
            true => assert!(matches!(actions[1], Action::StoresLost { status: OVERTAKEN, .. })),
            false => assert_eq!(written_bytes(&actions), 1),
        }
    }
}

#[test]
fn a_lost_session_rejects_stores_until_their_pages_are_gone() {
    let (mut scene, _) = Scene::open(WriteDelegation::None);
    scene.read(0);

    let [Action::Drain { id, .. }] = scene.on(Mappings::on_session_lost)[..] else { panic!() };
    assert!(matches!(
        scene.write_back()[0],
        Action::StoresLost { status: Status::SessionGone, .. }
    ));

    scene.on(|mappings, facts| mappings.on_drained(facts, id));
    assert_eq!(written_bytes(&scene.write_back()), 1);
}
