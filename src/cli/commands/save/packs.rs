//! The object store for the backups ("saves") of `dfs save`. Content-addressed objects are
//! concatenated into `.pack` files, each with a `.list` index that gives their hashes, offsets and
//! lengths.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dfs_runtime::options::error_text;

use super::disk::{self, Disk, NewFile};
use super::format::ObjectName;

/// A new pack is started when the next object would make the current pack exceed this size.
const PACK_BYTES_MAX: u64 = 256 << 20;
/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// A pack is repacked if the save uses less than `1 / REPACK_RATIO` of the pack's bytes.
const REPACK_RATIO: u64 = 4;
/// Packs below this size are merged if a save uses more than [`SMALL_PACKS_MAX`] of them.
const SMALL_PACK_BYTES: u64 = 8 << 20;
pub(crate) const SMALL_PACKS_MAX: usize = 64;
/// Maximum number of names to try for a pack, if they lead into another user's directories.
const RENAMES_MAX: usize = 64;
/// Maximum number of packs open for reading.
const OPEN_MAX: usize = 64;
/// The extension of an empty file that marks a pack in which a scrub has found damage.
pub(crate) const DAMAGED: &str = "damaged";

/// The location of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Location {
    /// Index into `Packs::names`.
    pack: u32,
    offset: u32,
    length: u32,
    /// Whether a file that was saved, checked or restored so far references the object.
    is_used: bool,
}

/// An index of the objects in the loaded packs.
#[derive(Default)]
pub(crate) struct Packs {
    directory: PathBuf,
    /// The name of each pack; `None` for the pack being written.
    names: Vec<Option<ObjectName>>,
    /// Not a hash table, which would need up to three times the memory while it grows.
    objects: BTreeMap<ObjectName, Location>,
    /// Fallback locations of objects that are in several packs.
    duplicates: Vec<(ObjectName, Location)>,
    open: BTreeMap<u32, File>,
    /// The path of the pack being written.
    unfinished: PathBuf,
    /// The packs that are marked as [`DAMAGED`].
    damaged: BTreeSet<u32>,
}

pub(crate) fn path_in(directory: &Path, name: ObjectName, extension: &str) -> PathBuf {
    let name = String::from(name);
    directory.join(&name[..2]).join(format!("{name}.{extension}"))
}

/// Whether `path` is a directory whose name consists of this many hexadecimal digits.
pub(crate) fn is_hex_directory(path: &Path, digits: usize) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    name.len() == digits && name.iter().all(u8::is_ascii_hexdigit) && path.is_dir()
}

/// Whether the directory is private to another user. Older releases left such when root ran them.
fn is_foreign(directory: &Path) -> bool {
    fs::read_dir(directory).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Lists all packs, indexes and marks, and nothing else. Each index sorts before its pack, which is
/// the safe removal order, because a pack without an index is ignored.
pub(crate) fn files(directory: &Path) -> io::Result<Vec<(PathBuf, ObjectName)>> {
    let mut files = Vec::new();
    for subdirectory in fs::read_dir(directory)? {
        let subdirectory = subdirectory?.path();
        if !is_hex_directory(&subdirectory, 2) || is_foreign(&subdirectory) {
            continue;
        }
        for entry in fs::read_dir(subdirectory)? {
            let entry = entry?;
            let path = entry.path();
            let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if let Ok(name) = ObjectName::try_from(stem)
                && ["list", "pack", DAMAGED]
                    .iter()
                    .any(|kind| path == path_in(directory, name, kind))
                && !entry.file_type().is_ok_and(|kind| kind.is_dir())
            {
                files.push((path, name));
            }
        }
    }
    files.sort();
    Ok(files)
}

impl Packs {
    /// Creates an empty index.
    pub(crate) fn new(directory: PathBuf) -> Self {
        Packs { directory, ..Packs::default() }
    }

    /// Loads all pack indexes. Skips damaged packs and objects, so that they will be written again.
    pub(crate) fn load_all(&mut self) -> io::Result<()> {
        for (path, name) in files(&self.directory)? {
            if path.extension().is_some_and(|extension| extension == "list")
                && let Err(why) = self.load(name)
            {
                tracing::warn!(%why, "ignoring a damaged pack");
            }
        }
        Ok(())
    }

    /// Loads the index of one pack. Fails if the index is missing or corrupt, or the pack is
    /// truncated.
    pub(crate) fn load(&mut self, name: ObjectName) -> Result<(), String> {
        let describe =
            |path: &Path, error: io::Error| format!("{}: {}", path.display(), error_text(&error));
        let path = path_in(&self.directory, name, "list");
        let list = fs::read(&path).map_err(|error| describe(&path, error))?;
        if ObjectName::of(&list) != name {
            return Err(format!("{}: is damaged", path.display()));
        }
        let pack = self.names.len() as u32;
        let malformed = || format!("{}: invalid pack index", path.display());
        let list = std::str::from_utf8(&list).map_err(|_| malformed())?;
        let mut end = 0;
        let mut locations = Vec::new();
        for line in list.lines() {
            let mut words = line.split(' ');
            let object = words.next().and_then(|word| ObjectName::try_from(word.to_string()).ok());
            let mut number = || words.next().and_then(|word| word.parse::<u32>().ok());
            let (Some(object), Some(offset), Some(length)) = (object, number(), number()) else {
                return Err(malformed());
            };
            locations.push((object, Location { pack, offset, length, is_used: false }));
            end = end.max(u64::from(offset) + u64::from(length));
        }
        let path = path_in(&self.directory, name, "pack");
        let size = fs::metadata(&path).map_err(|error| describe(&path, error))?.len();
        if size < end {
            return Err(format!("{}: is truncated", path.display()));
        }
        self.names.push(Some(name));
        if path.with_extension(DAMAGED).exists() {
            self.damaged.insert(pack);
            locations.retain(|&(object, location)| {
                !self.objects.contains_key(&object) && self.read_at(object, location).is_ok()
            });
        }
        locations.into_iter().for_each(|(object, location)| self.add(object, location));
        Ok(())
    }

    fn add(&mut self, object: ObjectName, location: Location) {
        if let Some(other) = self.objects.insert(object, location) {
            self.duplicates.push((object, other));
        }
    }

    /// Returns the length of an object, if it exists.
    pub(crate) fn length(&self, object: ObjectName) -> Option<u64> {
        self.objects.get(&object).map(|location| u64::from(location.length))
    }

    /// All objects, in the order in which they are stored.
    pub(crate) fn objects_in_order(&self) -> Vec<ObjectName> {
        let mut objects: Vec<_> = self.objects.keys().copied().collect();
        objects
            .sort_by_cached_key(|object| (self.objects[object].pack, self.objects[object].offset));
        objects
    }

    /// Marks an object as used or not. Returns whether it was, or `None` if it does not exist.
    pub(crate) fn set_used(&mut self, object: ObjectName, is_used: bool) -> Option<bool> {
        Some(std::mem::replace(&mut self.objects.get_mut(&object)?.is_used, is_used))
    }

    pub(crate) fn clear_used(&mut self) {
        self.objects.values_mut().for_each(|location| location.is_used = false);
    }

    /// Reads an object and verifies its hash.
    pub(crate) fn read(&mut self, object: ObjectName) -> Result<Vec<u8>, String> {
        let missing = || format!("object {} is missing", object.0);
        let first = *self.objects.get(&object).ok_or_else(missing)?;
        self.read_at(object, first).or_else(|why| {
            let others = self.duplicates.iter().filter(|(name, _)| *name == object);
            let others: Vec<Location> = others.map(|(_, location)| *location).collect();
            others.into_iter().find_map(|other| self.read_at(object, other).ok()).ok_or(why)
        })
    }

    fn read_at(&mut self, object: ObjectName, location: Location) -> Result<Vec<u8>, String> {
        let path = match self.names[location.pack as usize] {
            Some(name) => path_in(&self.directory, name, "pack"),
            None => self.unfinished.clone(),
        };
        let describe = |error: io::Error| format!("{}: {}", path.display(), error_text(&error));
        if !self.open.contains_key(&location.pack) {
            if self.open.len() >= OPEN_MAX {
                self.open.clear();
            }
            self.open.insert(location.pack, File::open(&path).map_err(describe)?);
        }
        let mut bytes = vec![0; location.length as usize];
        self.open[&location.pack]
            .read_exact_at(&mut bytes, u64::from(location.offset))
            .map_err(describe)?;
        if ObjectName::of(&bytes) != object {
            return Err(format!("{}: is damaged at byte {}", path.display(), location.offset));
        }
        Ok(bytes)
    }
}

/// Appends objects to new packs, and tracks which objects the save uses.
pub(crate) struct PackWriter {
    pub packs: Packs,
    pub disk: Disk,
    /// The directory for incomplete files.
    work: PathBuf,
    open: Option<OpenPack>,
    /// Total size of the new objects.
    pub bytes_written: u64,
}

struct OpenPack {
    file: NewFile,
    index: u32,
    /// Data not yet written to `file`.
    buffer: Vec<u8>,
    length: u64,
    list: String,
}

impl PackWriter {
    pub(crate) fn new(mut packs: Packs, disk: Disk, work: PathBuf) -> Self {
        packs.unfinished = work.join("pack");
        PackWriter { packs, disk, work, open: None, bytes_written: 0 }
    }

    /// Marks the object as used by this save. Returns false if it does not exist.
    pub(crate) fn mark_used(&mut self, object: ObjectName) -> bool {
        self.packs.set_used(object, true).is_some()
    }

    /// Reads an object. A damaged one is dropped from the in-memory index, so that a later
    /// [`PackWriter::put`] writes it again.
    pub(crate) fn read(&mut self, object: ObjectName) -> Result<Vec<u8>, String> {
        if let (Some(open), Some(location)) = (&self.open, self.packs.objects.get(&object))
            && location.pack == open.index
            && let Some(start) =
                (location.offset as usize + open.buffer.len()).checked_sub(open.length as usize)
        {
            return Ok(open.buffer[start..][..location.length as usize].to_vec());
        }
        self.packs.read(object).inspect_err(|_| {
            self.packs.objects.remove(&object);
        })
    }

    /// Stores an object, unless it already exists.
    pub(crate) fn put(&mut self, bytes: &[u8]) -> io::Result<ObjectName> {
        let object = ObjectName::of(bytes);
        if self.mark_used(object) {
            return Ok(object);
        }
        self.append(object, bytes)?;
        self.bytes_written += bytes.len() as u64;
        Ok(object)
    }

    fn append(&mut self, object: ObjectName, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let after = |open: &OpenPack| open.length + u64::from(length);
        if self.open.as_ref().is_some_and(|open| after(open) > PACK_BYTES_MAX) {
            self.finish_pack()?;
        }
        let open = match self.open.take() {
            Some(open) => open,
            None => {
                let file = self.disk.create(self.packs.unfinished.clone())?;
                let index = self.packs.names.len() as u32;
                self.packs.names.push(None);
                OpenPack { file, index, buffer: Vec::new(), length: 0, list: String::new() }
            }
        };
        let open = self.open.insert(open);
        let offset = open.length as u32;
        open.list += &format!("{} {offset} {length}\n", object.0);
        open.length += u64::from(length);
        open.buffer.extend_from_slice(bytes);
        if open.buffer.len() >= BUFFER_BYTES {
            self.disk.write(&mut open.file, &open.buffer)?;
            open.buffer.clear();
        }
        let location = Location { pack: open.index, offset, length, is_used: true };
        self.packs.objects.insert(object, location);
        Ok(())
    }

    /// Copies this save's objects out of damaged or mostly unused packs, and out of small packs if
    /// there are many. Otherwise a few live objects would pin every old pack forever.
    fn repack(&mut self) -> io::Result<()> {
        let mut sums = vec![(0, 0); self.packs.names.len()];
        for location in self.packs.objects.values() {
            let (all, used) = &mut sums[location.pack as usize];
            *all += u64::from(location.length);
            *used += if location.is_used { u64::from(location.length) } else { 0 };
        }
        let is_small = |&(all, used): &(u64, u64)| used > 0 && all < SMALL_PACK_BYTES;
        let has_many = sums.iter().filter(|sums| is_small(sums)).count() > SMALL_PACKS_MAX;
        let should_move = |location: &Location| {
            let sums @ (all, used) = sums[location.pack as usize];
            let is_wasteful = used < all / REPACK_RATIO || has_many && is_small(&sums);
            location.is_used && (is_wasteful || self.packs.damaged.contains(&location.pack))
        };
        let moved = self.packs.objects.iter().filter(|(_, location)| should_move(location));
        let mut moved: Vec<_> =
            moved.map(|(&object, location)| (location.pack, location.offset, object)).collect();
        moved.sort_unstable();
        for (_, _, object) in moved {
            // Leave a corrupt object in place, so that a restore reports it.
            if let Ok(bytes) = self.packs.read(object) {
                self.append(object, &bytes)?;
            }
        }
        Ok(())
    }

    /// Syncs the current pack and renames it into place, where any save can use it.
    fn finish_pack(&mut self) -> io::Result<()> {
        let Some(mut open) = self.open.take() else { return Ok(()) };
        self.disk.write(&mut open.file, &open.buffer)?;
        self.disk.sync(&open.file)?;
        let mut name = ObjectName::of(open.list.as_bytes());
        for _ in 0..RENAMES_MAX {
            if !path_in(&self.packs.directory, name, "pack").parent().is_some_and(is_foreign) {
                break;
            }
            open.list += &format!("{} 0 0\n", ObjectName::of(b"").0); // Changes the name.
            name = ObjectName::of(open.list.as_bytes());
        }
        let list = self.disk.write_file(self.work.join("list"), open.list.as_bytes())?;
        let path = path_in(&self.packs.directory, name, "pack");
        let subdirectory = path.parent().unwrap_or(&self.packs.directory);
        self.disk.make_directory(subdirectory)?;
        self.disk.rename(&open.file.path, &path)?;
        // Rename the index last: readers ignore a pack that has no index.
        self.disk.rename(&list.path, &path_in(&self.packs.directory, name, "list"))?;
        self.disk.remove(&path.with_extension(DAMAGED))?; // This may have replaced such a pack.
        self.disk.sync_directory(subdirectory)?;
        self.disk.sync_directory(&self.packs.directory)?;
        self.packs.names[open.index as usize] = Some(name);
        Ok(())
    }

    /// Like [`Self::finish`], and then repacks if the disk has room for that.
    pub(crate) fn finish_repacked(&mut self) -> io::Result<Vec<ObjectName>> {
        let packs = self.finish()?;
        match self.repack().and_then(|()| self.finish()) {
            Err(error) if disk::is_full(&error) => {
                self.open = None;
                self.disk.remove(&self.packs.unfinished).map(|()| packs)
            }
            repacked => repacked,
        }
    }

    /// Finishes the last pack. Returns all packs that the save needs.
    pub(crate) fn finish(&mut self) -> io::Result<Vec<ObjectName>> {
        self.finish_pack()?;
        let used = self.packs.objects.values().filter(|location| location.is_used);
        let used: BTreeSet<u32> = used.map(|location| location.pack).collect();
        Ok(used.iter().filter_map(|&pack| self.packs.names[pack as usize]).collect())
    }
}
