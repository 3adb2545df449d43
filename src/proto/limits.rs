//! Limits, sizes and timeouts that are shared between files (including tests) or depend on each
//! other. The const assertions at the end check those dependencies. All other limits are defined
//! where they are used.

use std::time::Duration;

/// Wire protocol version; peers with a different one are rejected. It is frozen, and changes are
/// negotiated through [`crate::level`] instead.
pub const PROTOCOL_VERSION: u16 = 12;
/// Maximum length of a file name.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum number of path components. A Linux path has at most 4095 bytes.
pub const PATH_NAMES_MAX: usize = 2048;
/// Maximum length of a symlink target.
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// Maximum size of an extended attribute value.
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of an inode's listxattr(2) result, including the NUL after each name. This also
/// bounds the number of attributes.
pub const XATTR_LIST_BYTES_MAX: usize = 64 << 10;
/// Maximum total size of an inode's extended attribute names and values.
pub const XATTR_INODE_BYTES_MAX: usize = 1 << 20;
/// Maximum file size. Any offset plus [`SLOT_BYTES`] still fits in an `i64`.
pub const FILE_BYTES_MAX: u64 = (1 << 62) - 1;
/// Maximum chunk size.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Size of a slot, the fixed-size unit into which a file's layout is divided.
pub const SLOT_BYTES: u64 = CHUNK_BYTES_MAX as u64;
/// Granularity at which partial chunk reads are verified.
pub const VERIFY_GROUP_BYTES: usize = 16 << 10;
/// Size of the hash that a node stores per verification group.
pub const GROUP_HASH_BYTES: u64 = 32;
/// Maximum size of a write that is stored inline in its log entry.
pub const INLINE_WRITE_BYTES_MAX: usize = 16 << 10;
/// Maximum inline data left in a slot after compaction.
pub const INLINE_KEPT_BYTES_MAX: usize = 1 << 10;
/// Maximum number of extents per slot, and of patches per compaction. Writers compact a slot long
/// before it reaches this limit.
pub const SLOT_EXTENTS_MAX: usize = 512;
/// Maximum number of extents or entries visited by one log command or one `dfs fsck` request.
pub const COMMAND_VISITS_MAX: usize = 1024;
/// Maximum number of truncations per file whose slots are still being freed.
pub const PENDING_TRUNCATIONS_MAX: usize = 8;
/// A slot with more extents than this should be compacted.
pub const COMPACTION_EXTENTS_MIN: usize = 8;
/// A slot should also be compacted if more than 1/16 of its data is inline. Up to
/// `INLINE_KEPT_BYTES_MAX` is exempt, because compaction would leave that much inline anyway.
pub const COMPACTION_INLINE_SHARE: u64 = 16;
/// Maximum inline data in one layout reply.
pub const EXTENTS_INLINE_BYTES_MAX: usize = 1 << 20;
/// Number of deleted uploads remembered per session, so that the session cannot commit those
/// uploads again.
pub const DELETED_UPLOADS_MAX: usize = 1024;
/// Number of tombstones for ended sessions and removed nodes. They stop a delayed message from
/// reviving an ID.
pub const ENDED_IDS_MAX: usize = 1024;
/// Maximum record size in a Raft snapshot. It must fit a slot full of inline data, and the largest
/// cluster map.
pub const SNAPSHOT_RECORD_BYTES_MAX: usize = 4 << 20;
/// Maximum number of patches (replaced byte ranges) per write.
pub const WRITE_PATCHES_MAX: usize = 64;
/// Maximum number of extents in a slot after compaction. This leaves space for the next write,
/// which adds at most two per patch.
pub const COMPACTED_EXTENTS_MAX: usize = SLOT_EXTENTS_MAX - 2 * WRITE_PATCHES_MAX;
/// Size of a session's reply cache, and therefore its maximum number of outstanding operations.
pub const SESSION_WINDOW: u64 = 1024;
/// Maximum number of concurrent sessions.
pub const SESSIONS_MAX: usize = 4096;
/// Maximum length of a zone name.
pub const ZONE_BYTES_MAX: usize = 255;
/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 1024;
/// Maximum memory size that a node may report, so that the sum over all nodes fits in 64 bits.
pub const NODE_MEMORY_MAX: u64 = 1 << 50;
/// Maximum number of epochs (map versions) by which a received cluster map may be ahead. A map that
/// is further ahead is treated as forged: if it were accepted, no genuine map could ever supersede
/// it.
pub const EPOCH_JUMP_MAX: u64 = 1 << 32;
/// Default number of replicas per chunk. The bootstrap node can override it.
pub const REPLICAS_DEFAULT: u8 = 2;
/// Maximum number of replica holders recorded per chunk.
pub const HOLDERS_MAX: usize = 8;
/// Maximum number of entries per readdir reply.
pub const READDIR_ENTRIES_MAX: usize = 512;
/// Maximum number of extents per layout reply.
pub const EXTENTS_ANSWER_MAX: usize = 1024;
/// Maximum number of files in a bulk layout query.
pub const LAYOUTS_ANSWER_MAX: usize = 64;
/// Maximum size of a small file. Clients fetch small files whole and query their layouts in bulk.
pub const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;
/// Maximum frame body size on the control lane, the connection for small messages.
pub const CONTROL_BODY_BYTES_MAX: usize = 4 << 20;
/// Maximum frame body size on the bulk lane, the connection for chunks and Raft snapshots. Chunk
/// data travels in the payload and does not count.
pub const BULK_BODY_BYTES_MAX: usize = 4 << 20;
/// Maximum frame payload size.
pub const PAYLOAD_BYTES_MAX: usize = CHUNK_BYTES_MAX;
/// Maximum size of a record that is stored or replicated as a unit, such as a log entry. Several
/// fit in one control frame.
pub const RECORD_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes read from one connection per event loop iteration.
pub const CONNECTION_TURN_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes read from all connections per event loop iteration.
pub const READ_TURN_BYTES_MAX: usize = 16 << 20;
/// How long a closing connection may take to flush its send queue.
pub const CLOSE_LINGER: Duration = Duration::from_secs(1);
/// Backpressure threshold: reading from a peer stops while its send queue is larger than this.
pub const SEND_QUEUE_BYTES_MAX: usize = 32 << 20;
/// Like `SEND_QUEUE_BYTES_MAX`, for a client on the control lane. Replies there are small, and many
/// clients may fail to read them.
pub const CLIENT_ANSWERS_BYTES_MAX: usize = 1 << 20;
/// Like `SEND_QUEUE_BYTES_MAX`, for a client on the bulk lane.
pub const CLIENT_CHUNKS_BYTES_MAX: usize = 8 << 20;
/// Soft limit on the send queues of all clients combined. Above it, each client is limited to
/// `CLIENT_ANSWERS_BYTES_MAX` on both lanes and is disconnected after `CONGESTED_STALL_TIMEOUT`
/// without progress. At twice the limit, clients are disconnected immediately.
pub const UNREAD_ANSWERS_BYTES_MAX: usize = 256 << 20;
pub const CONGESTED_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum bytes read from one client per event loop iteration, excluding chunk data. This can be
/// hundreds of requests, at microseconds each. When many connections are ready, each gets an equal
/// share of `CLIENTS_TURN_BYTES_MAX`, but at least `CLIENT_TURN_BYTES_MIN`.
pub const CLIENT_TURN_BYTES_MAX: usize = 64 << 10;
pub const CLIENT_TURN_BYTES_MIN: usize = 1 << 10;
pub const CLIENTS_TURN_BYTES_MAX: usize = 1 << 20;
/// Soft limit on the memory for partially received client frames. Above it, a client is
/// disconnected if its frame takes longer than `CONGESTED_STALL_TIMEOUT`. At twice the limit,
/// clients are disconnected immediately.
pub const UNFINISHED_FRAMES_BYTES_MAX: usize = 256 << 20;
/// Floor for `UNREAD_ANSWERS_BYTES_MAX` and `UNFINISHED_FRAMES_BYTES_MAX`, which are scaled down on
/// small nodes.
pub const CLIENT_QUEUES_BYTES_MIN: usize = 80 << 20;
/// Maximum number of notices (one-way messages) queued while connecting to a peer. The oldest are
/// dropped first.
pub const LINK_NOTICES_QUEUED_MAX: usize = 256;
/// Initial and maximum reconnect backoff.
pub const REDIAL_DELAY_MIN: Duration = Duration::from_millis(20);
pub const REDIAL_DELAY_MAX: Duration = Duration::from_millis(500);
/// Idle timeout for a node's connections. It applies only if the connection never carried a request
/// or the node has many connections.
pub const LINK_IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of accepted connections that have not completed the handshake.
pub const UNAUTHENTICATED_MAX: usize = 64;
/// Time allowed for the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a connection attempt. After `SHORT_DIALS_MAX` consecutive failures, attempts to that
/// peer get more time.
pub const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
pub const SHORT_DIALS_MAX: u32 = 4;
/// Happy Eyeballs delay: if one of a host's addresses has not responded by then, the next is tried
/// in parallel.
pub const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(200);
/// Maximum time without progress while receiving a frame.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer that reads nothing from its send queue for this long is disconnected.
pub const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of both the leader's pings and Raft heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Tick interval of Raft's logical clock.
pub const RAFT_TICK: Duration = Duration::from_millis(100);
/// Minimum election timeout. Jitter can double it.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(1000);
/// A node that is unresponsive for this long is declared dead.
pub const NODE_DEAD_AFTER: Duration = Duration::from_millis(2000);
/// Minimum time before a new leader declares its predecessor dead, however long the predecessor has
/// been unresponsive.
pub const PREDECESSOR_WAIT_MIN: Duration = Duration::from_millis(1500);
/// A voter that is unresponsive for this long may be replaced without proof that it has exited.
pub const VOTER_REPLACE_AFTER: Duration = Duration::from_secs(5);
/// Duration of a session lease. If a machine that runs both the leader and a mount fails, other
/// clients wait this long for that mount's delegations, because it might only be partitioned.
///
/// With a shorter lease, mounts would lose their caches in every election. In simulation, an idle
/// client learns of the new leader 1.2 to 2.7 s after the old one loses power, and its last renewal
/// may be a second older still.
pub const SESSION_LEASE: Duration = Duration::from_secs(4);
/// Interval at which a client renews its session.
pub const SESSION_RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Safety margin for clock drift and scheduling delays. Clients stop using a lease this much before
/// it expires, and the leader waits this much longer.
pub const SESSION_MARGIN: Duration = Duration::from_millis(500);
/// A node accepts `dfs recover` only after it has been without a leader for this long.
pub const LEADERLESS_MIN: Duration = Duration::from_secs(3);
/// Maximum number of predecessor cluster IDs that are remembered, one per `dfs recover`.
pub const LINEAGE_MAX: usize = 16;
/// An expired session is evicted after this delay, or after its grace period if another session
/// needs something it holds.
pub const SESSION_EXPIRY_DELAY: Duration = Duration::from_secs(600);
/// Default time without progress after which commands and libraries fail an operation.
pub const OP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a reply after which a client tries another node.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long a client retries uploads to full nodes before it returns `ENOSPC`. Nodes free deleted
/// chunks within this time.
pub const FULL_WAIT_MAX: Duration = Duration::from_millis(3000);
/// A deleted chunk stays readable this long, for reads in flight.
pub const DELETE_GRACE: Duration = Duration::from_millis(300);
/// Initial and maximum backoff of a client that cannot find the leader.
pub const CLIENT_BACKOFF_MIN: Duration = Duration::from_millis(10);
pub const CLIENT_BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Maximum number of outstanding calls per client.
pub const CLIENT_CALLS_MAX: usize = 8192;
/// Maximum bytes of outstanding write calls per client.
pub const CLIENT_WRITE_BYTES_MAX: usize = 256 << 20;
/// Maximum bytes of uploads in flight per client.
pub const CLIENT_UPLOAD_BYTES_MAX: usize = 16 << 20;
/// A client compacts a slot after this many separate small writes.
pub const COMPACTION_AFTER_WRITES: u32 = 64;
/// Maximum number of chunks committed by one write.
pub const WRITE_CHUNKS_MAX: usize = 16;
/// Bytes charged per chunk for its map entries.
pub const CHUNK_OVERHEAD_BYTES: u64 = 256;
/// Bytes charged per upload of a chunk.
pub const UPLOAD_OVERHEAD_BYTES: u64 = 128;
/// Bytes charged per preallocated range for the future chunk's namespace record, on top of the
/// chunk itself.
pub const RESERVATION_OVERHEAD_BYTES: u64 = 256;
/// Bounds on one session's uncommitted uploads on one node. The limit scales with the node's
/// memory, and further uploads fail with `Busy`.
pub const UNCOMMITTED_BYTES_MIN: u64 = 40 << 20;
pub const UNCOMMITTED_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of upload IDs that a node records per chunk. Further uploads fail with `Conflict`
/// until an audit shows which ones can be dropped.
pub const UPLOADS_PER_CHUNK_MAX: usize = 4096;
/// Maximum number of uploads in one audit, deletion or loss report. Senders batch by this limit and
/// receivers enforce it.
pub const CHUNK_ITEMS_MAX: usize = 4096;
/// Delay before a node first audits a new upload, that is, asks the leader whether it is still
/// needed.
pub const AUDIT_FIRST_AFTER: Duration = Duration::from_secs(1);
/// Delay before repeating the audit of an upload that may still be committed, or after getting no
/// reply.
pub const AUDIT_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Period in which a node audits each of its uploads once.
pub const AUDIT_CYCLE: Duration = Duration::from_secs(60);
/// Like `AUDIT_CYCLE`, for the first cycle after an audit restart. Audits restart for `dfs fsck`,
/// and after a leader change because the old leader's pending deletions may be lost.
pub const AUDIT_CYCLE_AFTER_RESTART: Duration = Duration::from_secs(4);
/// Cluster-wide audit rate limit; cycles are stretched to meet it. The first cycle after a restart
/// may run `AUDIT_RESTART_SPEEDUP` times as fast, to catch lost deletions.
pub const AUDITS_PER_SECOND: u64 = 20_000;
pub const AUDIT_RESTART_SPEEDUP: u64 = 5;
/// Number of chunk records that the repair scan visits before yielding to other work.
pub const REPAIR_WALK_VISITS: usize = 1024;
/// A node's repair bandwidth, in bytes per second, while it serves clients. The limit is lifted
/// after `REPAIR_CLIENT_QUIET` without client traffic.
pub const REPAIR_RATE_BUSY: u64 = 64 << 20;
pub const REPAIR_CLIENT_QUIET: Duration = Duration::from_millis(300);
/// How long a node batches new replicas before announcing them. Each announcement is a log entry,
/// so in large clusters the delay grows to `REPAIR_ANNOUNCE_PER_MEMBER` times the number of
/// members. At most `REPAIR_ANNOUNCED_MAX` replicas may be waiting to be logged.
pub const REPAIR_ANNOUNCE_AFTER: Duration = Duration::from_millis(20);
pub const REPAIR_ANNOUNCE_PER_MEMBER: Duration = Duration::from_millis(5);
pub const REPAIR_ANNOUNCED_MAX: usize = 1 << 14;
/// Rebalancing moves a replica to a node only if 1/64 of that node's memory stays free. Repair of
/// under-replicated chunks ignores this margin.
pub const REPAIR_MARGIN_SHARE: u64 = 64;
/// Rate at which a node rehashes its replicas to detect corruption. BLAKE3 hashes 2 to 3 GB/s per
/// core, so this takes about 1% of the thread.
pub const SCRUB_BYTES_PER_SECOND: u64 = 24 << 20;
/// The scrubber wakes an idle node at most once per interval, and then does the work of a whole
/// interval.
pub const SCRUB_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum duration of a full scrub. A small store is scrubbed at a lower rate.
pub const SCRUB_CYCLE_MIN: Duration = Duration::from_secs(600);
/// `dfs fsck` ignores unreferenced uploads for this long: deleted chunks are kept for reads in
/// flight.
pub const FSCK_GARBAGE_AFTER: Duration = Duration::from_millis(1000);
/// Number of voters in a cluster of three or four nodes, and in a larger one.
pub const VOTERS: usize = 3;
pub const VOTERS_MAX: usize = 5;
/// Maximum number of metadata nodes: the voters plus the standby learners that can replace them.
pub const METADATA_NODES_MAX: usize = 8;
/// Maximum size of the log entries in one Raft message, and of a single proposal.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes of proposed but uncommitted entries. Above this, the leader returns `Busy`.
pub const RAFT_UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// Bounds on the size at which the Raft log is compacted. The threshold scales with the node's
/// memory.
pub const RAFT_LOG_BYTES_MIN: usize = 8 << 20;
pub const RAFT_LOG_BYTES_MAX: usize = 32 << 20;
/// Maximum number of reads waiting for the leader lease to be confirmed.
pub const NODE_READS_MAX: usize = 1 << 14;
/// A node that was not scheduled for this long must not declare others dead.
pub const NODE_PAUSE_MIN: Duration = Duration::from_millis(700);
/// Number of addresses that a node queries concurrently when looking for the leader. This bounds
/// the load on the others when a whole rack comes back.
pub const SEARCH_ADDRESSES_MAX: usize = 8;
/// Number of clients to which the leader pushes a new cluster map per event loop iteration.
pub const MAP_CLIENTS_PER_TURN: usize = 64;
/// Delay before a node retries a failed request to the leader.
pub const LEADER_RETRY: Duration = Duration::from_millis(200);
/// An unlinked inode is freed only after this long: a client that looked up its name just before
/// may still open it.
pub const REAP_GRACE: Duration = Duration::from_millis(400);
/// Retry interval for unacknowledged deletions. If all attempts fail, an audit finds the upload.
pub const DELETE_RETRY: Duration = Duration::from_millis(500);
/// Size of one slice of a Raft snapshot, and the number of slices in flight.
pub const SNAPSHOT_SLICE_BYTES: usize = 256 << 10;
pub const SNAPSHOT_WINDOW: u32 = 8;
/// Maximum bytes of outstanding FUSE writes per mount, in addition to its cache. A write that waits
/// for this budget blocks all later requests.
pub const MOUNT_WRITE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of outstanding FUSE requests per mount.
pub const MOUNT_REQUESTS_MAX: usize = 2048;
/// Maximum number of file locks per inode and per session.
pub const LOCKS_PER_INODE_MAX: usize = 4096;
pub const LOCKS_PER_SESSION_MAX: u64 = 1 << 16;
/// Maximum number of blocked lock requests per client.
pub const CLIENT_LOCK_WAITS_MAX: usize = 4096;
/// Retry interval for a blocked lock request. The client retries sooner if the leader reports that
/// the lock may be free.
pub const LOCK_POLL: Duration = Duration::from_millis(1000);
/// The leader drops a lock waiter that has not retried for this long.
pub const LOCK_WAITER_SILENCE: Duration = Duration::from_millis(3500);
/// If a signal interrupts a lock request in flight, the process still gets the result if it arrives
/// within this time.
pub const LOCK_INTERRUPT_GRACE: Duration = Duration::from_millis(400);
/// Interval at which a mount checks for pending signals in processes that are blocked on locks.
pub const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Maximum number of nodes embedded in one mount process.
pub const EMBEDDED_NODES_MAX: usize = 64;

/// Maximum number of delegations or open files that a session lists in one message.
pub const RECLAIM_ITEMS_MAX: usize = 1024;
/// Maximum number of grants per reply: enough for a readdir page and its directory.
pub const GRANTS_MAX: usize = READDIR_ENTRIES_MAX + 8;
/// Maximum number of inodes per `Op::AcquireWrites`.
pub const ACQUIRED_INODES_MAX: usize = 64;
/// Maximum number of items per recall.
pub const RECALL_ITEMS_MAX: usize = 64;
/// Maximum number of inodes with a `READ` or `NAMES` delegation per session. The leader enforces
/// the first limit, and clients stay within the second.
pub const SESSION_DELEGATIONS_MAX: usize = 1 << 17;
pub const CLIENT_DELEGATIONS_MAX: usize = 1 << 16;
/// Minimum capacity of the leader's delegation table, regardless of node memory.
pub const DELEGATIONS_MIN: usize = 2 * SESSION_DELEGATIONS_MAX;
/// Number of delegations that a client returns per batch when it holds too many.
pub const CLIENT_GIVE_UP_MAX: usize = 256;
/// Maximum number of recalls that a client processes concurrently. It ignores the rest, and the
/// leader resends them.
pub const CLIENT_RECALLS_MAX: usize = 1024;
/// Maximum number of write delegations per session.
pub const SESSION_WRITERS_MAX: usize = 1 << 16;
/// Maximum number of journal entries per `Op::Batch`, and their approximate total size. The last
/// entry may exceed the size limit.
pub const BATCH_ENTRIES_MAX: usize = 256;
pub const BATCH_BYTES_MAX: usize = 128 << 10;
/// Maximum number of unflushed journal entries per client. Further changes block.
pub const JOURNAL_ENTRIES_MAX: usize = 1 << 13;
/// Maximum quota usage that a client's unacknowledged journal entries may add by linking or moving
/// files into other directories.
pub const QUOTA_JOURNAL_BYTES_MAX: u64 = 32 << 20;
/// A client with this many write delegations stops creating inodes locally and sends creates to the
/// leader.
pub const CLIENT_WRITERS_MAX: usize = 1 << 15;
/// Capacity of the leader's admission queue, which holds operations from arrival until they are
/// applied. The same number of queries may wait for other sessions' writes.
pub const ADMISSION_OPS_MAX: usize = 1 << 15;
/// Maximum operations per session once the admission queue is half full. The other half thus has
/// space for every session. The same limit applies to waiting queries.
pub const ADMISSION_SESSION_OPS: usize = ADMISSION_OPS_MAX / 2 / SESSIONS_MAX;
/// Bytes in the admission queue guaranteed to each session, enough for one write. Beyond this
/// guarantee, the whole queue may use twice as much memory as the node's Raft log, and one session
/// may use half of the queue.
pub const ADMISSION_SESSION_BYTES_MIN: usize = 40 << 10;
/// Interval at which the leader resends an unacknowledged recall.
pub const RECALL_RESEND: Duration = Duration::from_millis(300);
/// How long the leader waits for a session that says it is still flushing a recalled file, measured
/// from the session's last commit. This bounds how long a stuck session can lock others out,
/// although their individual requests time out much earlier. A delegation is returned only after
/// all dirty data is flushed, so the limit must allow sending `WRITEBACK_BYTES_MAX` to two nodes at
/// 10 Mbit/s.
pub const FLUSH_WAIT_MAX: Duration = Duration::from_secs(120);
/// After this many single-entry recalls, the leader recalls a session's delegation on the whole
/// directory. The count restarts with each grant of `NAMES` or `READ` on that directory.
pub const NAME_RECALLS_MAX: u8 = 8;
/// After this many changes that conflict with other sessions, a file is contended and a directory
/// is busy. The leader forgets that after `CONTENDED_TIME` without such changes.
pub const CONTENDED_RECALLS: u32 = 3;
pub const CONTENDED_TIME: Duration = Duration::from_secs(1);
/// How long the leader asks clients to return unused space reservations before it fails a request
/// with `ENOSPC`.
pub const SPACE_ASK_TIME: Duration = Duration::from_millis(1500);

/// Maximum dirty data per client.
pub const WRITEBACK_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a buffered write. Larger writes are committed synchronously.
pub const WRITEBACK_WRITE_BYTES_MAX: usize = 4 << 20;
/// Dirty data is committed after `WRITEBACK_AGE`, rounded up to a multiple of `FLUSH_ALIGNMENT`. If
/// the file has been idle for `WRITEBACK_IDLE` by then, the commit also returns the write
/// delegation. A failed commit is retried after `WRITEBACK_RETRY`.
pub const WRITEBACK_AGE: Duration = Duration::from_millis(1000);
pub const WRITEBACK_IDLE: Duration = Duration::from_millis(500);
pub const WRITEBACK_RETRY: Duration = Duration::from_millis(500);
/// Background commits and journal flushes are aligned to multiples of this interval so that they
/// are batched. For the leader, an extra Raft round is as expensive as adding twenty files to a
/// batch.
pub const FLUSH_ALIGNMENT: Duration = Duration::from_millis(200);
/// Worst-case overhead of committing one dirty range, beyond its data and hashes. The range may
/// need its own chunk and split an extent in two. This covers the records of the chunk, its upload
/// and both halves, plus an extra group hash for each of the three pieces.
pub const WRITEBACK_RUN_CHARGE: u64 = 1024;
/// A file's full dirty slots are uploaded immediately once there are this many.
pub const WRITEBACK_SLOTS: usize = 4;
/// Maximum number of files in age-triggered writeback at a time. Commits that a call or the journal
/// is waiting for are exempt.
pub const WRITEBACK_COMMITS_MAX: usize = 256;
/// Maximum number of files, and of patches in total, per commit request.
pub const COMMIT_FILES_MAX: usize = 64;
pub const COMMIT_PATCHES_MAX: usize = 256;
/// No more files are added to a commit request once it has this much inline data.
pub const COMMIT_BYTES_MAX: usize = 128 << 10;
/// Dirty ranges up to this size are packed into a shared chunk.
pub const WRITEBACK_PACK_BYTES_MAX: usize = 64 << 10;
/// Initial amount of space that a client reserves beyond the needs of its dirty data.
pub const RESERVE_SURPLUS_MIN: u64 = 1 << 20;
/// Backoff before a client reserves more space, after it got less than it requested or was asked to
/// return some.
pub const RESERVE_PAUSE: Duration = Duration::from_millis(2000);
/// A client with more write delegations than this returns those of clean files.
pub const IDLE_WRITERS_MAX: usize = 1024;
/// Maximum number of delegated directories per client. The least recently used are returned first.
pub const DELEGATED_DIRECTORIES_MAX: usize = 1 << 13;

/// Maximum TTLs of the kernel's dentry and attribute caches.
pub const KERNEL_NAMES_TTL: Duration = Duration::from_secs(1);
pub const KERNEL_ATTRIBUTES_TTL: Duration = Duration::from_secs(5);
/// How long a mount waits for invalidations that need a kernel lock before it falls back to
/// lock-free ones.
pub const RECALL_WAIT_MAX: Duration = Duration::from_millis(20);
/// Like `RECALL_WAIT_MAX`, for a file that may have dirty mmap pages, which the kernel must write
/// back before the delegation is returned. The wait is long enough for system calls to unlock those
/// pages, and well below the lease duration.
pub const MAPPED_RECALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// The kernel is assumed to have processed a reply after this time, even if the requesting thread
/// has sent nothing since.
pub const REPLY_PROCESSING_MAX: Duration = Duration::from_millis(20);
/// With more kernel invalidations than this in flight, a mount sends only lock-free ones.
pub const INVALIDATIONS_IN_FLIGHT_MAX: usize = 1024;
/// Stale pages that could not be dropped immediately are dropped after this time, unless the kernel
/// has revalidated the file by then. Otherwise they would stay visible through mmap forever.
pub const STALE_PAGES_AGE_MAX: Duration = Duration::from_millis(50);

/// Maximum number of hot directories that the leader reports.
pub const BUSY_DIRECTORIES_MAX: usize = 16;
/// Maximum length of a reported hot directory path.
pub const BUSY_PATH_BYTES_MAX: usize = 256;
/// Maximum number of clients in a node's activity report, and maximum length of their host names.
pub const ACTIVITY_CLIENTS_MAX: usize = 64;
pub const ACTIVITY_HOST_BYTES_MAX: usize = 64;
/// Number and duration of the samples in a node's activity history.
pub const ACTIVITY_SAMPLES_MAX: usize = 60;
pub const ACTIVITY_SAMPLE_TIME: Duration = Duration::from_secs(5);
/// While a node serves cluster-wide activity (`dfs top`, the status page), it polls at most this
/// many other nodes at this interval.
pub const OVERVIEW_NODES_MAX: usize = 128;
pub const OVERVIEW_INTERVAL: Duration = Duration::from_millis(900);
/// Polling continues for this long after the last request for cluster-wide activity. Older reports
/// are discarded.
pub const OVERVIEW_TIME: Duration = Duration::from_secs(4);

const _: () = assert!(
    OP_TIMEOUT.as_millis()
        >= 2 * (SESSION_LEASE.as_millis() + SESSION_MARGIN.as_millis())
            + ELECTION_TIMEOUT.as_millis()
);
// Even a short connection attempt reaches a host's third address.
const _: () = assert!(2 * NEXT_ADDRESS_AFTER.as_millis() < DIAL_TIMEOUT.as_millis());
const _: () = assert!(NODE_MEMORY_MAX.checked_mul(2 * NODES_MAX as u64).is_some());
const _: () = assert!(VOTERS % 2 == 1 && VOTERS_MAX == VOTERS + 2);
// An upload may time out and be retried once.
const _: () = assert!(FLUSH_WAIT_MAX.as_millis() > 2 * OP_TIMEOUT.as_millis());
// A client must be able to send all its dirty data to two nodes at 10 Mbit/s.
const _: () = assert!(2 * 8 * WRITEBACK_BYTES_MAX as u64 / 10_000_000 < FLUSH_WAIT_MAX.as_secs());
// A file that was written once is idle when its commit is due.
const _: () = assert!(WRITEBACK_IDLE.as_millis() < WRITEBACK_AGE.as_millis());
// Each backoff grows from its minimum to its maximum.
const _: () = assert!(
    REDIAL_DELAY_MIN.as_millis() < REDIAL_DELAY_MAX.as_millis()
        && CLIENT_BACKOFF_MIN.as_millis() < CLIENT_BACKOFF_MAX.as_millis()
);
// A recall may have to wait for dentries to expire or for the kernel to write back pages. Both must
// finish well within a lease.
const _: () = assert!(
    2 * KERNEL_NAMES_TTL.as_millis() < SESSION_LEASE.as_millis()
        && 2 * MAPPED_RECALL_WAIT_MAX.as_millis() < SESSION_LEASE.as_millis()
);
// Nothing ever waits for attributes to expire, so they may be cached for longer.
const _: () = assert!(KERNEL_NAMES_TTL.as_millis() < KERNEL_ATTRIBUTES_TTL.as_millis());
// Writing pages back takes longer than an invalidation that only needs a lock.
const _: () = assert!(RECALL_WAIT_MAX.as_millis() < MAPPED_RECALL_WAIT_MAX.as_millis());
const _: () = assert!(SESSION_RENEW_INTERVAL.as_millis() * 3 < SESSION_LEASE.as_millis());
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() * 4 < ELECTION_TIMEOUT.as_millis());
const _: () = assert!(SNAPSHOT_RECORD_BYTES_MAX > 2 * SLOT_BYTES as usize);
const _: () =
    assert!(COMPACTION_EXTENTS_MIN < SLOT_EXTENTS_MAX && SLOT_EXTENTS_MAX <= COMMAND_VISITS_MAX);
const _: () = assert!(SLOT_BYTES / COMPACTION_INLINE_SHARE >= INLINE_WRITE_BYTES_MAX as u64);
const _: () = assert!(INLINE_KEPT_BYTES_MAX <= INLINE_WRITE_BYTES_MAX);
const _: () = assert!(
    WRITE_PATCHES_MAX <= COMMIT_PATCHES_MAX
        && COMMIT_PATCHES_MAX <= COMMAND_VISITS_MAX
        && COMMIT_FILES_MAX <= GRANTS_MAX
);
// Besides its inline bytes, a commit has a record for each patch and each chunk.
const _: () = assert!(2 * (COMMIT_BYTES_MAX + INLINE_WRITE_BYTES_MAX) < RAFT_MESSAGE_BYTES_MAX);
const _: () = assert!(XATTR_VALUE_BYTES_MAX + XATTR_LIST_BYTES_MAX < XATTR_INODE_BYTES_MAX);
const _: () = assert!(
    4 * XATTR_VALUE_BYTES_MAX < RECORD_BYTES_MAX
        && 4 * XATTR_LIST_BYTES_MAX < CONTROL_BODY_BYTES_MAX
);
const _: () = assert!(CHUNK_BYTES_MAX.is_multiple_of(VERIFY_GROUP_BYTES));
const _: () = assert!(2 * RECORD_BYTES_MAX <= CONTROL_BODY_BYTES_MAX);
const _: () = assert!(
    CLIENT_TURN_BYTES_MIN < CLIENT_TURN_BYTES_MAX
        && CLIENT_TURN_BYTES_MAX < CONNECTION_TURN_BYTES_MAX
        && CONNECTION_TURN_BYTES_MAX <= READ_TURN_BYTES_MAX
);
const _: () = assert!(
    CLIENT_ANSWERS_BYTES_MAX < CLIENT_CHUNKS_BYTES_MAX
        && CLIENT_CHUNKS_BYTES_MAX < SEND_QUEUE_BYTES_MAX
        && 2 * SEND_QUEUE_BYTES_MAX < CLIENT_QUEUES_BYTES_MIN
        && CLIENT_QUEUES_BYTES_MIN < UNREAD_ANSWERS_BYTES_MAX
        && CLIENT_QUEUES_BYTES_MIN < UNFINISHED_FRAMES_BYTES_MAX
);
const _: () = assert!(2 * RAFT_MESSAGE_BYTES_MAX < CONTROL_BODY_BYTES_MAX);
// A node proposes entries up to `RAFT_MESSAGE_BYTES_MAX`. Peers refuse entries beyond
// `RECORD_BYTES_MAX`.
const _: () = assert!(RAFT_MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX);
const _: () = assert!(RAFT_MESSAGE_BYTES_MAX < RAFT_UNCOMMITTED_BYTES_MAX);
const _: () =
    assert!(RAFT_LOG_BYTES_MIN >= 4 * RECORD_BYTES_MAX && RAFT_LOG_BYTES_MIN <= RAFT_LOG_BYTES_MAX);
const _: () = assert!(SEND_QUEUE_BYTES_MAX > 2 * (PAYLOAD_BYTES_MAX + BULK_BODY_BYTES_MAX));
const _: () = assert!(
    SNAPSHOT_SLICE_BYTES <= PAYLOAD_BYTES_MAX
        && SNAPSHOT_WINDOW as usize <= LINK_NOTICES_QUEUED_MAX
);
const _: () = assert!(
    RAFT_TICK.as_millis() * 2 < NODE_PAUSE_MIN.as_millis()
        && NODE_PAUSE_MIN.as_millis() < NODE_DEAD_AFTER.as_millis()
);
const _: () = assert!(NODE_DEAD_AFTER.as_millis() < VOTER_REPLACE_AFTER.as_millis());
// `LEADERLESS_MIN` exceeds the longest election timeout, so a live quorum has usually elected a
// leader before recovery is allowed.
const _: () = assert!(LEADERLESS_MIN.as_millis() > 2 * ELECTION_TIMEOUT.as_millis());
const _: () =
    assert!(CLIENT_GIVE_UP_MAX <= RECLAIM_ITEMS_MAX && RECLAIM_ITEMS_MAX < CLIENT_DELEGATIONS_MAX);
const _: () = assert!(SESSION_WRITERS_MAX <= SESSION_DELEGATIONS_MAX);
// A client may also hold read delegations on its write-delegated files.
const _: () = assert!(
    CLIENT_DELEGATIONS_MAX + CLIENT_WRITERS_MAX + 2 * JOURNAL_ENTRIES_MAX
        <= SESSION_DELEGATIONS_MAX
);
const _: () = assert!(WRITE_CHUNKS_MAX <= WRITE_PATCHES_MAX);
// A session's budget for uncommitted uploads must cover one commit plus the uploads in flight.
// Otherwise later commits could use up the budget and block the oldest commit forever. This much is
// enough because uploads start in commit order, and none starts while an earlier one is being
// rejected.
const _: () = assert!(
    UNCOMMITTED_BYTES_MIN > (CLIENT_UPLOAD_BYTES_MAX + WRITE_CHUNKS_MAX * CHUNK_BYTES_MAX) as u64
        && UNCOMMITTED_BYTES_MIN <= UNCOMMITTED_BYTES_MAX
);
const _: () = assert!(COMPACTION_AFTER_WRITES as usize * 4 <= SLOT_EXTENTS_MAX);
const _: () = assert!(SPACE_ASK_TIME.as_millis() < FULL_WAIT_MAX.as_millis());
const _: () = assert!(LOCK_POLL.as_millis() * 3 < LOCK_WAITER_SILENCE.as_millis());
const _: () =
    assert!(2 * SIGNAL_POLL_INTERVAL.as_millis() + LOCK_INTERRUPT_GRACE.as_millis() < 1000);
const _: () = assert!(CLIENT_LOCK_WAITS_MAX < CLIENT_CALLS_MAX);
const _: () = assert!(MOUNT_REQUESTS_MAX < CLIENT_CALLS_MAX);
const _: () = assert!(MOUNT_WRITE_BYTES_MAX >= CHUNK_BYTES_MAX);
// The client rejects writes beyond its own limit.
const _: () = assert!(MOUNT_WRITE_BYTES_MAX <= CLIENT_WRITE_BYTES_MAX);
const _: () = assert!(
    WRITEBACK_WRITE_BYTES_MAX >= 4 * CHUNK_BYTES_MAX && WRITEBACK_PACK_BYTES_MAX <= CHUNK_BYTES_MAX
);
const _: () = assert!(
    WRITEBACK_RUN_CHARGE
        >= CHUNK_OVERHEAD_BYTES
            + UPLOAD_OVERHEAD_BYTES
            + 2 * RESERVATION_OVERHEAD_BYTES
            + 3 * GROUP_HASH_BYTES
);
// Two attempts to upload to full nodes must fit within the operation timeout.
const _: () =
    assert!(2 * (FULL_WAIT_MAX.as_millis() + WRITEBACK_RETRY.as_millis()) < OP_TIMEOUT.as_millis());
// A single session can neither fill half of the admission queue nor lock out another session.
const _: () =
    assert!(ADMISSION_SESSION_OPS > 0 && SESSION_WINDOW as usize <= ADMISSION_OPS_MAX / 16);
const _: () = assert!(ADMISSION_SESSION_BYTES_MIN > 2 * INLINE_WRITE_BYTES_MAX);
const _: () = assert!(IDLE_WRITERS_MAX + DELEGATED_DIRECTORIES_MAX < CLIENT_WRITERS_MAX);
// Inodes that a client creates before its last batch is acknowledged must also fit.
const _: () = assert!(CLIENT_WRITERS_MAX + 2 * JOURNAL_ENTRIES_MAX < SESSION_WRITERS_MAX);
const _: () = assert!(BATCH_ENTRIES_MAX <= GRANTS_MAX);
// A journal entry may contain two names, a symlink target, or the data of a small file.
const _: () = assert!(SYMLINK_BYTES_MAX < INLINE_WRITE_BYTES_MAX);
const _: () = assert!(2 * (BATCH_BYTES_MAX + INLINE_WRITE_BYTES_MAX) < RAFT_MESSAGE_BYTES_MAX);
const _: () = assert!(
    SCRUB_BYTES_PER_SECOND * SCRUB_INTERVAL.as_millis() as u64 / 1000 >= CHUNK_BYTES_MAX as u64
);
const _: () =
    assert!(FSCK_GARBAGE_AFTER.as_millis() > DELETE_GRACE.as_millis() + DELETE_RETRY.as_millis());
const _: () = assert!(REAP_GRACE.as_millis() < WRITEBACK_RETRY.as_millis());
