//! Finds the pages that may lack the data of a cached write.
//!
//! If a page is up to date, the kernel updates and unlocks it before it sends the write. In
//! between, another thread may drop the page and read the old data. The mount must then drop it
//! again.
//!
//! It should not do so without need. On some kernels, dropping a page that has stores can zero the
//! data of the next write, if that extends the file.

use super::span::Span;

/// What has filled the pages of an open file.
#[derive(Debug, Default)]
pub(super) struct Rereads {
    /// The pages that may have been up to date at some time.
    filled: Span,
    /// Those of them that were read afterwards.
    repeated: Span,
    /// The pages read since the last cached write, and the reader if there was only one.
    recent: Option<(Span, Option<u32>)>,
}

impl Rereads {
    /// `cached` are the pages from before the file was opened.
    pub(crate) fn new(cached: Span) -> Self {
        Rereads { filled: cached, ..Rereads::default() }
    }

    pub(crate) fn on_read(&mut self, span: Span, thread: u32) {
        self.repeated.add(span.intersection(self.filled));
        self.filled.add(span);

        let (pages, reader) = self.recent.get_or_insert((span, Some(thread)));
        pages.add(span);
        reader.take_if(|reader| *reader != thread || thread == 0);
    }

    /// Called for the request of a cached write.
    pub(crate) fn on_write(&mut self, offset: u64, end: u64) {
        self.filled.add(Span::within_bytes(offset, end));
    }

    /// Returns the pages that may lack the data that `thread` has written.
    pub(crate) fn on_written(&mut self, offset: u64, end: u64, thread: u32) -> Span {
        let by_others = self.recent.take().filter(|(_, reader)| *reader != Some(thread));
        let Some((read, _)) = by_others else { return Span::default() };

        // Any other page was either locked until now, or has not been read since it was updated.
        let mut exposed = Span::within_bytes(offset, end);
        exposed.add(Span::of_bytes(offset, end).intersection(self.repeated));
        exposed.intersection(read)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::posix::pages::PAGE_BYTES;

    use super::*;

    const FIRST_PAGE: Span = Span { first: 0, end: 1 };
    const READER: u32 = 1;
    const WRITER: u32 = 2;

    /// Whether a write of `length` bytes may be missing from the page after a read by `reader`.
    fn is_exposed(rereads: &mut Rereads, reader: u32, length: u64) -> bool {
        rereads.on_read(FIRST_PAGE, reader);
        rereads.on_write(0, length);
        !rereads.on_written(0, length, WRITER).is_empty()
    }

    #[test]
    fn partial_write_is_exposed_only_from_the_second_read_on() {
        let mut rereads = Rereads::default();

        assert!(!is_exposed(&mut rereads, READER, 10));
        assert!(is_exposed(&mut rereads, READER, 10));
        assert!(!is_exposed(&mut rereads, WRITER, 10), "the writer cannot overtake itself");
    }

    #[test]
    fn pages_are_also_filled_by_whole_writes_and_before_the_open() {
        let mut written = Rereads::default();
        written.on_write(0, PAGE_BYTES);

        assert!(is_exposed(&mut written, READER, 10));
        assert!(is_exposed(&mut Rereads::default(), READER, PAGE_BYTES));
        assert!(is_exposed(&mut Rereads::new(FIRST_PAGE), READER, 10));
    }
}
