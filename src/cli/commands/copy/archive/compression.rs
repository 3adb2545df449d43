//! Detects compressed archives by their content, and decompresses them.
//!
//! The input may consist of several streams, as parallel compressors write it. Streams may be
//! followed by zeros, which bsdtar adds when it writes to a pipe.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use super::header::{self, BLOCK, invalid};

const BUFFER_BYTES: usize = 128 << 10;
/// The largest zstd window or xz dictionary. Enough for `zstd --ultra -22`, `zstd --long` and
/// `xz -9`.
const WINDOW_BYTES_MAX: u32 = 128 << 20;
/// The xz decoder's memory limit: the largest dictionary plus 1 MiB for the decoder's other state.
const XZ_KIB_MAX: u32 = (WINDOW_BYTES_MAX >> 10) + 1024;

#[derive(Clone, Copy)]
enum Format {
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

impl Format {
    fn detect(start: &[u8]) -> io::Result<Option<Format>> {
        let unsupported = |name| {
            Err(invalid(format!("unsupported compression; pipe the archive through `{name} -d`")))
        };
        match start {
            // Check for plain tar first: its first file name may look like a magic number.
            _ if start.try_into().ok().and_then(header::parse).is_some() => Ok(None),
            [0x1f, 0x8b, ..] => Ok(Some(Format::Gzip)),
            // The second pattern matches a zstd skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                Ok(Some(Format::Zstd))
            }
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Ok(Some(Format::Xz)),
            [b'B', b'Z', b'h', ..] => Ok(Some(Format::Bzip2)),
            [0x1f, 0x9d, ..] => unsupported("gzip"), // compress(1), which gzip can read.
            [0x5d, 0, 0, ..] => unsupported("lzma"),
            [0x04, 0x22, 0x4d, 0x18, ..] => unsupported("lz4"),
            [0x89, b'L', b'Z', b'O', ..] => unsupported("lzop"),
            [b'L', b'Z', b'I', b'P', ..] => unsupported("lzip"),
            [b'P', b'K', 3, 4, ..] => Err(invalid("not a tar archive, but a zip file")),
            _ => Ok(None),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Format::Gzip => "gzip",
            Format::Zstd => "zstd",
            Format::Xz => "xz",
            Format::Bzip2 => "bzip2",
        }
    }
}

/// Returns the uncompressed content of `input`. The last checksum is verified only if the result
/// is read to its end.
pub(crate) fn decompress<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(BLOCK as u64).read_to_end(&mut start)?;
    let format = Format::detect(&start)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(start).chain(input));
    let Some(format) = format else { return Ok(Box::new(input)) };
    let streams = Streams { format, current: Some(Stream::new(format, input)) };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, streams)))
}

/// Decodes consecutive streams of one format.
struct Streams<R: BufRead> {
    format: Format,
    /// `None` after the last stream.
    current: Option<Stream<R>>,
}

impl<R: BufRead> Read for Streams<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(stream) = &mut self.current {
            match stream.read(buffer) {
                Ok(0) => {}
                Ok(count) => return Ok(count),
                Err(error) => return Err(explain(self.format, error)),
            }
            if let Some(mut input) = self.current.take().map(Stream::into_input)
                && skip_zeros(&mut input)?
            {
                self.current = Some(Stream::new(self.format, input));
            }
        }
        Ok(0)
    }
}

fn explain(format: Format, error: io::Error) -> io::Error {
    let name = format.name();
    match error.kind() {
        _ if error.raw_os_error().is_some() => error,
        io::ErrorKind::UnexpectedEof => {
            invalid(format!("unexpected end of archive: the {name} data is truncated"))
        }
        io::ErrorKind::OutOfMemory => invalid(format!(
            "the {name} data needs a window of more than {} MiB; pipe it through `{name} -d`",
            WINDOW_BYTES_MAX >> 20
        )),
        _ => invalid(format!("the {name} data is damaged ({error})")),
    }
}

/// Consumes leading zero bytes. Returns whether any input remains.
fn skip_zeros(input: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = input.fill_buf()?;
        match buffered.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!buffered.is_empty()),
            zeros => input.consume(zeros),
        }
    }
}

/// Decodes one stream, without consuming any input beyond it.
enum Stream<R: BufRead> {
    Gzip(Box<GzDecoder<R>>),
    Zstd(Box<ZstdFrame<R>>),
    Xz(Box<XzReader<R>>),
    Bzip2(BzDecoder<R>),
}

impl<R: BufRead> Stream<R> {
    fn new(format: Format, input: R) -> Self {
        match format {
            Format::Gzip => Stream::Gzip(GzDecoder::new(input).into()),
            Format::Zstd => Stream::Zstd(ZstdFrame { input, decoder: None }.into()),
            Format::Xz => Stream::Xz(XzReader::new_mem_limit(input, false, XZ_KIB_MAX).into()),
            Format::Bzip2 => Stream::Bzip2(BzDecoder::new(input)),
        }
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Gzip(decoder) => decoder.read(buffer),
            Stream::Zstd(frame) => frame.read(buffer),
            Stream::Xz(decoder) => decoder.read(buffer),
            Stream::Bzip2(decoder) => decoder.read(buffer),
        }
    }

    fn into_input(self) -> R {
        match self {
            Stream::Gzip(decoder) => decoder.into_inner(),
            Stream::Zstd(frame) => frame.input,
            Stream::Xz(decoder) => decoder.into_inner(),
            Stream::Bzip2(decoder) => decoder.into_inner(),
        }
    }
}

/// Decodes one zstd frame. `ruzstd` leaves skippable frames and the checksum to its caller.
struct ZstdFrame<R> {
    input: R,
    /// `None` until the frame header has been read.
    decoder: Option<FrameDecoder>,
}

impl<R: BufRead> ZstdFrame<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.decoder.is_none() {
            self.decoder = self.read_header()?;
        }
        let Some(decoder) = &mut self.decoder else { return Ok(0) };
        while decoder.can_collect() == 0 && !decoder.is_finished() {
            let one_block = BlockDecodingStrategy::UptoBlocks(1);
            if let Err(error) = decoder.decode_blocks(&mut self.input, one_block) {
                return Err(self.convert(error));
            }
        }
        let count = decoder.read(buffer)?;
        let expected = decoder.get_checksum_from_data();
        if count == 0 && expected.is_some() && expected != decoder.get_calculated_checksum() {
            return Err(invalid("checksum mismatch"));
        }
        Ok(count)
    }

    /// Returns `None` after consuming a skippable frame.
    fn read_header(&mut self) -> io::Result<Option<FrameDecoder>> {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(WINDOW_BYTES_MAX.into());
        match decoder.init(&mut self.input) {
            Ok(()) => Ok(Some(decoder)),
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let mut frame = self.input.by_ref().take(length.into());
                io::copy(&mut frame, &mut io::sink())?;
                if frame.limit() == 0 { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
            }
            Err(error) => Err(self.convert(error)),
        }
    }

    fn convert(&mut self, error: FrameDecoderError) -> io::Error {
        if matches!(error, FrameDecoderError::WindowSizeTooBig { .. }) {
            return io::ErrorKind::OutOfMemory.into();
        }
        match self.input.fill_buf() {
            Ok([]) => io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => io::Error::other(error),
            Err(error) => error,
        }
    }
}
