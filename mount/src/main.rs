//! `dfs-mount`: mounts a dfs cluster as a directory.

/// The mount uses jemalloc because its buffer sizes vary widely. With the libc allocator, a mount
/// used 1.5 times its memory limit.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Two arenas suffice, because most allocations happen under the file system's lock and cannot
/// contend. Memory is returned to the kernel after two idle seconds. `cache_oblivious:false`
/// page-aligns large allocations; a random offset would cost an extra page per buffer.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_SETTINGS: &[u8] = b"narenas:2,cache_oblivious:false,dirty_decay_ms:2000\0";

fn main() -> std::process::ExitCode {
    dfs_runtime::version::set_commit(dfs_commit::commit!());
    dfs_mount::process::run::main()
}
