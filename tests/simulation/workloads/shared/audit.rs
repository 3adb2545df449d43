//! Final check of the shared workload: reads all files once no call is in flight, and checks the
//! histories for linearizability.

use super::*;

/// The subject of a final read.
#[derive(Clone, Debug)]
pub enum FinalCheck {
    FileName(usize),
    File(usize),
    Register(usize),
    Directory,
    Log,
    Links,
    LinkCount,
}

impl Workload {
    /// The reads to make at the end of a run.
    pub fn final_calls(&self) -> Vec<(FinalCheck, Call)> {
        let whole = ByteRange { offset: 0, length: 8 << 20 };
        let list = |ino| Call::Query(Query::ReadDirectory { ino, after: Cookie(0), limit: 512 });
        let mut calls = Vec::new();
        for (index, file) in
            self.files.iter().enumerate().filter(|(_, file)| !file.tainted && !file.unlinked)
        {
            let lookup = Query::Lookup { parent: self.shared.files, name: name(&file.name) };
            calls.push((FinalCheck::FileName(index), Call::Query(lookup)));
            calls.push((FinalCheck::File(index), Call::Read { ino: file.ino, range: whole }));
        }
        for (register, &ino) in self.shared.registers.iter().enumerate() {
            calls.push((FinalCheck::Register(register), Call::Read { ino, range: whole }));
        }
        calls.push((FinalCheck::Directory, list(self.shared.names)));
        calls.push((FinalCheck::Log, Call::Read { ino: self.shared.log, range: whole }));
        calls.push((FinalCheck::Links, list(self.shared.links)));
        calls.push((
            FinalCheck::LinkCount,
            Call::Query(Query::Attributes { ino: self.shared.linked }),
        ));
        calls
    }

    /// Checks the reply to one of the [`Workload::final_calls`].
    pub fn on_final(&mut self, check: &FinalCheck, result: Result<Reply, Status>) {
        let reply =
            result.unwrap_or_else(|status| panic!("after healing, {check:?} failed: {status:?}"));
        let at = self.tick();
        match (check, reply) {
            (FinalCheck::FileName(index), Reply::Query(QueryReply::Attributes(attributes))) => {
                assert_eq!(
                    attributes.ino, self.files[*index].ino,
                    "{} resolves to the wrong inode",
                    self.files[*index].name
                );
            }
            (FinalCheck::File(index), reply @ Reply::Bytes(_)) => {
                let began = self.files[*index].begin_read();
                self.check_read(*index, began, ByteRange { offset: 0, length: 8 << 20 }, Ok(reply));
            }
            (FinalCheck::Register(register), reply @ Reply::Bytes(_)) => {
                self.registers[*register].push(Operation {
                    call: RegisterCall::Read,
                    called: at,
                    response: None,
                });
                let last = self.registers[*register].len() - 1;
                let at = self.tick();
                self.record_register_reply(*register, last, at, Ok(reply));
            }
            (FinalCheck::Directory, reply) => {
                self.names.push(Operation {
                    call: DirectoryCall::List,
                    called: at,
                    response: None,
                });
                let last = self.names.len() - 1;
                let at = self.tick();
                self.record_name_reply(last, at, Ok(reply));
            }
            (FinalCheck::Log, Reply::Bytes(bytes)) => self.check_log(&bytes, self.appended.len()),
            (FinalCheck::Links, Reply::Query(QueryReply::Directory { entries, end, .. })) => {
                assert!(end, "the links fit in one reply");
                let listed: Vec<String> =
                    entries.iter().map(|entry| entry.name.to_string()).collect();
                for (name, outcome) in &self.links {
                    assert!(
                        *outcome != Some(true) || listed.contains(name),
                        "link {name} was acknowledged and is gone"
                    );
                }
            }
            (FinalCheck::LinkCount, Reply::Query(QueryReply::Attributes(attributes))) => {
                let acknowledged =
                    self.links.values().filter(|outcome| **outcome == Some(true)).count() as u32;
                let most = self.links.len() as u32;
                assert!(
                    (1 + acknowledged..=1 + most).contains(&attributes.links),
                    "the link count is {} after {acknowledged} acknowledged link calls",
                    attributes.links
                );
            }
            (check, other) => panic!("{check:?} returned {other:?}"),
        }
    }

    /// Panics if a history is not linearizable.
    pub fn check_histories(&mut self) {
        for history in &self.registers {
            match linearizability::check(&Register, 0, history) {
                Verdict::Linearizable => {}
                Verdict::GaveUp => self.stats.gave_up += 1,
                Verdict::Violation => panic!(
                    "a register is not linearizable:\n{}",
                    linearizability::violation_text(&Register, 0, history)
                ),
            }
        }
        match linearizability::check(&Directory, [None; 4], &self.names) {
            Verdict::Linearizable => {}
            Verdict::GaveUp => self.stats.gave_up += 1,
            Verdict::Violation => panic!(
                "the names are not linearizable:\n{}",
                linearizability::violation_text(&Directory, [None; 4], &self.names)
            ),
        }
    }
}
