//! Authenticates and encrypts connections with a Noise `NNpsk0` handshake and AES-256-GCM.
//!
//! The handshake proves that both ends have the same pre-shared [`Key`] and derives per-connection
//! keys, without slowing down connection setup. An attacker cannot read frames, or modify, replay,
//! drop or reorder them undetected. With [`Encryption::Integrity`], chunk data is readable. A
//! process that has a secret never falls back to plaintext.
//!
//! Each end sends one handshake message, which carries its Hello. The key that decrypts the first
//! message determines the dialer's role. To defeat replays, a node trusts the dialer only after it
//! repeats its Hello under the per-connection keys. Only this second Hello contains the session
//! token, so other holders of the pre-shared key cannot read the token.
//!
//! After that, each direction has its own key and numbers its records from 0. A record is the unit
//! of encryption: either a frame's header and body, or its payload. Payloads are decrypted in their
//! final buffer to keep large reads fast. Both ends rekey after [`RECORDS_PER_KEY`] records.
//!
//! Holders of the same key are indistinguishable. A client that can redirect another client's
//! traffic can therefore impersonate a node to that other client.

use std::fmt;
use std::sync::Arc;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::wire::frame::HELLO_BODY_BYTES_MAX;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use snow::resolvers::{DefaultResolver, FallbackResolver, RingResolver};
use snow::{Builder, HandshakeState};
use zeroize::Zeroizing;

use crate::secret::{Encryption, Key, Secret};

/// Size of a record's authentication tag.
pub(crate) const TAG_BYTES: usize = 16;
/// Rekey interval. Records are at most 4 MiB, so one key encrypts at most 2^34 cipher blocks, well
/// within the safe limit.
const RECORDS_PER_KEY: u64 = 1 << 16;

const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

/// The keys of a link, one for each direction.
#[derive(Debug)]
pub(crate) struct LinkKeys {
    pub send: RecordKeys,
    pub receive: RecordKeys,
}

/// A Noise handshake between its first and second message.
pub(crate) struct Handshake {
    state: Box<HandshakeState>,
    encryption: Encryption,
}

impl Handshake {
    /// Begins a handshake. Returns the first message, which carries the payload.
    pub(crate) fn begin(key: &Key, payload: &[u8]) -> Result<(Handshake, Vec<u8>), Status> {
        let mut handshake = Handshake::new(key, true)?;
        let message = handshake.write(payload)?;
        Ok((handshake, message))
    }

    /// Reads a dialer's first message. Returns the matching key and the payload.
    ///
    /// The message could be a replay. The dialer is authenticated only once its first record has
    /// been decrypted.
    pub(crate) fn accept<'a>(
        secret: &'a Secret,
        message: &[u8],
    ) -> Result<(Handshake, &'a Key, Vec<u8>), Status> {
        for key in secret.accepted() {
            let mut handshake = Handshake::new(key, false)?;
            if let Ok(payload) = handshake.read(message) {
                return Ok((handshake, key, payload));
            }
        }
        Err(Status::WrongSecret)
    }

    /// Reads the second message.
    pub(crate) fn finish(mut self, message: &[u8]) -> Result<(Vec<u8>, LinkKeys), Status> {
        let payload = self.read(message)?;
        Ok((payload, self.into_keys()))
    }

    /// Writes the second message.
    pub(crate) fn answer(mut self, payload: &[u8]) -> Result<(Vec<u8>, LinkKeys), Status> {
        let message = self.write(payload)?;
        Ok((message, self.into_keys()))
    }

    fn new(key: &Key, is_initiator: bool) -> Result<Handshake, Status> {
        // The prologue makes the handshake fail if the two ends disagree on the role or encryption
        // mode.
        let prologue = format!(
            "dfs {} {} {}",
            limits::PROTOCOL_VERSION,
            key.access.word(),
            key.encryption.word()
        );
        let build = || {
            let pattern = PATTERN.parse()?;
            // ring has no X25519 that snow can use.
            let resolver = FallbackResolver::new(Box::new(RingResolver), Box::new(DefaultResolver));
            let builder = Builder::with_resolver(pattern, Box::new(resolver))
                .psk(0, key.bytes())?
                .prologue(prologue.as_bytes())?;
            if is_initiator { builder.build_initiator() } else { builder.build_responder() }
        };
        let state = build().map_err(|_: snow::Error| Status::Internal)?;
        Ok(Handshake { state: Box::new(state), encryption: key.encryption })
    }

    fn write(&mut self, payload: &[u8]) -> Result<Vec<u8>, Status> {
        let mut message = vec![0; HELLO_BODY_BYTES_MAX];
        let length =
            self.state.write_message(payload, &mut message).map_err(|_| Status::Internal)?;
        message.truncate(length);
        Ok(message)
    }

    fn read(&mut self, message: &[u8]) -> Result<Vec<u8>, Status> {
        let mut payload = vec![0; HELLO_BODY_BYTES_MAX];
        let length =
            self.state.read_message(message, &mut payload).map_err(|_| Status::WrongSecret)?;
        payload.truncate(length);
        Ok(payload)
    }

    fn into_keys(mut self) -> LinkKeys {
        let (first, second) = self.state.dangerously_get_raw_split();
        let keys = |chain| RecordKeys::new(Zeroizing::new(chain), self.encryption);
        // The first key is for traffic from the dialer.
        let dialer = keys(first);
        let acceptor = keys(second);
        if self.state.is_initiator() {
            LinkKeys { send: dialer, receive: acceptor }
        } else {
            LinkKeys { send: acceptor, receive: dialer }
        }
    }
}

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handshake")
    }
}

/// The key schedule and nonce counter for one direction of a connection.
pub struct RecordKeys {
    /// The bytes of `key`. The next key is derived from them.
    chain: Zeroizing<[u8; 32]>,
    key: Arc<LessSafeKey>,
    /// The number of the next record under this key.
    next: u64,
    pub encryption: Encryption,
}

/// A single-use key and nonce for one record. Records may be encrypted in any order, but must be
/// sent in nonce order.
pub struct RecordKey {
    key: Arc<LessSafeKey>,
    nonce: Nonce,
}

impl RecordKeys {
    fn new(chain: Zeroizing<[u8; 32]>, encryption: Encryption) -> RecordKeys {
        let key = UnboundKey::new(&AES_256_GCM, chain.as_ref()).expect("the key has 32 bytes");
        RecordKeys { chain, key: Arc::new(LessSafeKey::new(key)), next: 0, encryption }
    }

    /// Returns the key for the next record.
    pub fn next(&mut self) -> RecordKey {
        if self.next == RECORDS_PER_KEY {
            let chain =
                blake3::derive_key("dfs 2026-12-18 next key of a link", self.chain.as_ref());
            *self = RecordKeys::new(Zeroizing::new(chain), self.encryption);
        }
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.next.to_be_bytes());
        self.next += 1;
        RecordKey { key: self.key.clone(), nonce: Nonce::assume_unique_for_key(nonce) }
    }
}

impl RecordKey {
    /// Encrypts `bytes` in place and returns the tag. `aad` is the associated data, which is
    /// authenticated but not encrypted.
    pub fn encrypt(self, aad: &[u8], bytes: &mut [u8]) -> [u8; TAG_BYTES] {
        let tag = self.key.seal_in_place_separate_tag(self.nonce, Aad::from(aad), bytes);
        let tag = tag.expect("frames are far below the cipher's length limit");
        tag.as_ref().try_into().expect("a tag has 16 bytes")
    }

    /// Decrypts `bytes` in place. Fails with `Corrupt` if authentication fails.
    pub fn decrypt(self, aad: &[u8], bytes: &mut [u8], tag: &[u8]) -> Result<(), Status> {
        let tag = Tag::try_from(tag).map_err(|_| Status::Corrupt)?;
        self.key
            .open_in_place_separate_tag(self.nonce, Aad::from(aad), tag, bytes, 0..)
            .map(drop)
            .map_err(|_| Status::Corrupt)
    }
}

impl fmt::Debug for RecordKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecordKeys({})", self.next)
    }
}

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordKey")
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use dfs_proto::wire::access::Access;

    fn secret() -> Secret {
        Secret::new(Key::generate(Encryption::Secure).unwrap())
    }

    /// The keys of both ends of a link, the dialer's first.
    pub(crate) fn link_keys(encryption: Encryption) -> (LinkKeys, LinkKeys) {
        let secret = Secret::new(Key::generate(encryption).unwrap());
        let (dialer, first) = Handshake::begin(secret.own(), b"").unwrap();
        let (acceptor, ..) = Handshake::accept(&secret, &first).unwrap();
        let (second, accepted) = acceptor.answer(b"").unwrap();
        (dialer.finish(&second).unwrap().1, accepted)
    }

    #[test]
    fn key_determines_role() {
        let nodes = secret();
        for access in Access::ALL {
            let own = nodes.key_for(access).unwrap_or_else(|_| nodes.own().clone());
            let (dialer, first) = Handshake::begin(&own, b"question").unwrap();
            let (acceptor, key, question) = Handshake::accept(&nodes, &first).unwrap();
            assert_eq!((key.access, question.as_slice()), (access, &b"question"[..]));
            let (second, _) = acceptor.answer(b"answer").unwrap();
            assert_eq!(dialer.finish(&second).unwrap().0, b"answer");
        }
    }

    /// The handshake and record formats must stay compatible across releases.
    #[test]
    fn frozen_handshakes_and_records_are_understood() {
        let bytes = |hex: &str| -> Vec<u8> {
            let digits = (0..hex.len()).step_by(2).map(|at| &hex[at..at + 2]);
            digits.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
        };
        let secret = Secret::parse(&format!("dfs-root-secure-{}", "07".repeat(32))).unwrap();
        // A recorded first message from a client.
        let first = bytes(
            "66c33dc2f9be5859f69d185450ba8796a445fa5fa6cc5afabdfed1c7139e7921\
             a44a7a9e520628a51edb18e00370ff67c6b3cb81bf",
        );
        let (_, key, payload) = Handshake::accept(&secret, &first).unwrap();
        assert_eq!((key.access, payload.as_slice()), (Access::Client, &b"hello"[..]));

        let mut keys = RecordKeys::new(Zeroizing::new([7; 32]), Encryption::Secure);
        for (next, encrypted) in [
            (0, "13bdc7dd89f6a644dc42896954d1122563425e809bf8"),
            (1, "422dda0f4624355cdd805ab84abbd227f04037a2f1a3"),
            (RECORDS_PER_KEY, "ca084f8185567f3520aaba57a4794abd6ebab055361f"),
        ] {
            keys.next = next;
            let mut record = *b"record";
            let tag = keys.next().encrypt(b"clear", &mut record);
            assert_eq!([&record[..], &tag].concat(), bytes(encrypted));
        }
    }

    #[test]
    fn rejects_wrong_key_and_tampering() {
        let nodes = secret();
        let attacker = secret();
        let accept = |message: &[u8]| Handshake::accept(&nodes, message).map(drop);
        let (_, first) = Handshake::begin(attacker.own(), b"let me in").unwrap();
        assert_eq!(accept(&first), Err(Status::WrongSecret));
        let (_, mut first) = Handshake::begin(nodes.own(), b"hello").unwrap();
        assert_eq!(accept(&first), Ok(()));
        assert_eq!(accept(&first[..10]), Err(Status::WrongSecret));
        *first.last_mut().unwrap() ^= 1;
        assert_eq!(accept(&first), Err(Status::WrongSecret));
        // Editing a key to weaken its encryption mode invalidates it.
        let line = nodes.key_for(Access::Client).unwrap().line().replace("secure", "integrity");
        let (_, first) = Handshake::begin(Secret::parse(&line).unwrap().own(), b"").unwrap();
        assert_eq!(accept(&first), Err(Status::WrongSecret));
    }

    #[test]
    fn rejects_replayed_and_modified_records() {
        let (mut dialer, mut acceptor) = link_keys(Encryption::Secure);
        let mut encrypted = |text: &[u8]| {
            let mut bytes = text.to_vec();
            let tag = dialer.send.next().encrypt(b"clear", &mut bytes);
            (bytes, tag)
        };
        let (mut bytes, tag) = encrypted(b"one");
        assert_ne!(bytes, b"one");
        let again = bytes.clone();
        assert_eq!(acceptor.receive.next().decrypt(b"clear", &mut bytes, &tag), Ok(()));
        assert_eq!(bytes, b"one");
        let corrupt = Err(Status::Corrupt);
        assert_eq!(acceptor.receive.next().decrypt(b"clear", &mut again.clone(), &tag), corrupt);
        let (bytes, tag) = encrypted(b"two");
        let mut changed = bytes.clone();
        changed[0] ^= 1;
        let mut decrypt_second = |aad: &[u8], mut bytes: Vec<u8>| {
            acceptor.receive.next = 1;
            acceptor.receive.next().decrypt(aad, &mut bytes, &tag)
        };
        assert_eq!(decrypt_second(b"clear", changed), corrupt);
        assert_eq!(decrypt_second(b"other", bytes.clone()), corrupt);
        assert_eq!(decrypt_second(b"clear", bytes), Ok(()));
    }

    #[test]
    fn rekeys_without_nonce_reuse() {
        let (mut dialer, mut acceptor) = link_keys(Encryption::Secure);
        let mut first = None;
        for number in 0..2 * RECORDS_PER_KEY + 2 {
            let mut bytes = [7; 8];
            let tag = dialer.send.next().encrypt(&[], &mut bytes);
            if number % RECORDS_PER_KEY == 0 {
                assert_ne!(first, Some(bytes), "rekeying changes the ciphertext");
                first = Some(bytes);
            }
            assert_eq!(acceptor.receive.next().decrypt(&[], &mut bytes, &tag), Ok(()), "{number}");
            assert_eq!(bytes, [7; 8]);
        }
    }
}
