//! Tests that messages match their golden bytes, round-trip, and are rejected when malformed.

use annulus_base::types::{Args, Database, Epoch, SLOTS, Slot, Span};
use annulus_model::causality::{
    Actor, Ballot, Context, Dot, Record, RecordView, Time, Version, overwrite, replace_covered,
};

use crate::wire::{
    CommandVerdict, DigestEncoder, EncodeItem as _, Frame, FrameDecoder, FrameHeader, ITEMS_LIMIT, KeyCountRequest,
    KeyPageRequest, KeyPageResponse, MessageBuilder, MessageKind, OutgoingCommand, PeerMessage, PeerRequest,
    PeerResponse, Piggyback, ReadAnswer, ReadExtent, ReadItem, Refusal, RefusalReason, RefusedFrame, Reply,
    RespVersion, SlotSet, TEXT_LIMIT, WatchedFingerprint, WireError, WriteAnswer, WriteItem, WriteOrigin, count_answer,
    put_frame,
};

/// One line per message: a name, a space and the frame in hexadecimal.
const GOLDEN: &str = include_str!("../../../tests/data/wire-1.txt");

fn dot(actor: u64, time: u64) -> Dot {
    Dot::new(Actor::from_bits(actor), Time(time))
}

/// Returns a record with siblings by actors 1 and 2, the second with a TTL.
fn siblings() -> Record {
    let write = |old: &RecordView<'_>, dot, expiry| {
        let version = Version { dot, payload: b"value", expiry, ..Version::default() };
        replace_covered(old, &Context::new(), Time::ZERO, version).expect("room").to_record()
    };
    let first = write(&RecordView::default(), dot(1, 5), None);
    write(&first.view(), dot(2, 9), Some(1_800_000_000_500))
}

fn single() -> Record {
    let version =
        Version { dot: dot((2 << 48) | 1_800_000_000_000, 7), payload: b"value", expiry: None, ..Version::default() };
    overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).expect("room").to_record()
}

fn batch(kind: MessageKind, fill: impl FnOnce(&mut MessageBuilder)) -> PeerMessage {
    let mut batch = MessageBuilder::new(kind);
    fill(&mut batch);
    batch.finish()
}

fn arguments(texts: &[&str]) -> (Vec<u8>, Vec<Span>) {
    let mut buffer = b"*".to_vec();
    let spans = texts.iter().map(|text| {
        buffer.extend_from_slice(text.as_bytes());
        Span { start: (buffer.len() - text.len()) as u32, len: text.len() as u32 }
    });
    let spans = spans.collect();
    (buffer, spans)
}

fn forward_message(commands: [OutgoingCommand<'_>; 2]) -> PeerMessage {
    batch(MessageKind::Forward, |out| commands.iter().for_each(|command| out.push(command)))
}

fn requests() -> Vec<(&'static str, PeerMessage)> {
    let item = |extent, key| ReadItem { extent, database: Database(0), key, ballot: None };
    let write = |origin, fence, record: &Record, out: &mut MessageBuilder| {
        let record = record.as_bytes();
        out.push(&WriteItem { origin, database: Database(15), fence: Time(fence), key: b"key:1", record });
    };
    let (buffer, spans) = arguments(&["SET", "key:1", ""]);
    let forwarded = OutgoingCommand {
        database: Database(3),
        protocol: RespVersion::Resp3,
        read_level: "QUORUM",
        write_level: "2",
        watched: None,
        wants_receipt: false,
        wants_verdict: false,
        piggyback: None,
        arguments: Args::new(&buffer, &spans),
    };
    let watched = Some(WatchedFingerprint { hash: 0x0102_0304_0506_0708, newest: Time(9) });
    let conditional = OutgoingCommand { watched, ..forwarded };
    vec![
        ("ping", PeerMessage::ping()),
        ("read-none", batch(MessageKind::Read, |_| ())),
        (
            "read",
            batch(MessageKind::Read, |out| {
                out.push(&item(ReadExtent::Context, b"key:1"));
                out.push(&item(ReadExtent::RecordDigest, b""));
                out.push(&item(ReadExtent::Record, b"\r\n"));
            }),
        ),
        (
            "write",
            batch(MessageKind::Write, |out| {
                write(WriteOrigin::Fresh, 0, &single(), out);
                write(WriteOrigin::ReadRepair, 77, &siblings(), out);
                write(WriteOrigin::Hint, 0, &single(), out);
                write(WriteOrigin::AntiEntropy, 1, &single(), out);
                write(WriteOrigin::Transfer, 0, &single(), out);
            }),
        ),
        ("forward", batch(MessageKind::Forward, |out| out.push(&forwarded))),
        ("forward-conditional", batch(MessageKind::Forward, |out| out.push(&conditional))),
        (
            "forward-told",
            forward_message([forwarded, conditional].map(|command| OutgoingCommand { wants_receipt: true, ..command })),
        ),
        (
            "forward-judged",
            forward_message([
                OutgoingCommand { wants_verdict: true, ..forwarded },
                OutgoingCommand { wants_verdict: true, wants_receipt: true, ..conditional },
            ]),
        ),
        (
            "forward-enclosed",
            batch(MessageKind::Forward, |out| {
                let mut answer = Vec::new();
                DigestEncoder { record: single().view(), floor: Time(1), extent: ReadExtent::RecordDigest }
                    .put(&mut answer);
                let ballot = Ballot::from_words([7, 9]).expect("a ballot");
                out.push(&OutgoingCommand { piggyback: Some(Piggyback { ballot, answer: &answer }), ..forwarded });
            }),
        ),
        ("cold", PeerMessage::cold(7, b"postcard")),
        ("page", page_request(None).message()),
        ("page-pattern", page_request(Some(b"a*")).message()),
        ("count", KeyCountRequest { database: Database(3), slots: slots(&[0, 9, SLOTS - 1]) }.message()),
    ]
}

fn answers() -> Vec<(&'static str, PeerMessage)> {
    let siblings = siblings();
    let of = |extent, floor| DigestEncoder { record: siblings.view(), floor: Time(floor), extent };
    let busy = Refusal { reason: RefusalReason::Busy, text: "the read pool is full" };
    vec![
        ("pong", PeerMessage::pong()),
        (
            "read-answer",
            batch(MessageKind::ReadAnswer, |out| {
                out.push(&ReadAnswer::Nothing);
                out.push(&of(ReadExtent::Context, 0));
                out.push(&of(ReadExtent::RecordDigest, 5));
                out.push(&ReadAnswer::Record { floor: Time(1), fence: Time(2), record: siblings.as_bytes() });
                out.push(&ReadAnswer::Refused(busy));
            }),
        ),
        (
            "write-answer",
            batch(MessageKind::WriteAnswer, |out| {
                out.push(&WriteAnswer::Merged);
                out.push(&WriteAnswer::Ignored);
                out.push(&WriteAnswer::Refused(Refusal::bare(RefusalReason::Skew)));
            }),
        ),
        (
            "forward-answer",
            batch(MessageKind::ForwardAnswer, |out| {
                out.push(&Reply::Bytes(b"+OK\r\n"));
                out.push(&Reply::Refused(Refusal::bare(RefusalReason::NotMember)));
            }),
        ),
        (
            "forward-answer-told",
            batch(MessageKind::ForwardAnswer, |out| {
                out.push(&Reply::WithReceipt { reply: b"+OK\r\n", receipt: b"receipt" })
            }),
        ),
        (
            "forward-answer-judged",
            batch(MessageKind::ForwardAnswer, |out| verdict_replies().iter().for_each(|reply| out.push(reply))),
        ),
        ("cold-answer", PeerMessage::cold_answer(7, b"")),
        (
            "refused",
            PeerMessage::refused(&RefusedFrame {
                refusal: Refusal::bare(RefusalReason::OtherEpoch),
                payload: b"topology",
            }),
        ),
        ("page-answer", KeyPageResponse::message(7 << 32 | 5, 300, [(1, &b"key:1"[..]), (u64::MAX, b"")].into_iter())),
        ("page-end", KeyPageResponse::message(0, 0, std::iter::empty())),
        ("count-answer", count_answer(1_000_000)),
    ]
}

/// Returns a reply for every verdict, the first with a receipt.
fn verdict_replies() -> [Reply<'static>; 8] {
    [
        (CommandVerdict::Done, &b"+OK\r\n"[..], &b"receipt"[..]),
        (CommandVerdict::Nothing, b"*-1\r\n", b""),
        (CommandVerdict::Failed, b"-ERR x\r\n", b""),
        (CommandVerdict::Busy, b"-BUSY x\r\n", b""),
        (CommandVerdict::WrongType, b"-WRONGTYPE x\r\n", b""),
        (CommandVerdict::Changed, b"", b""),
        (CommandVerdict::Sequential, b"", b""),
        (CommandVerdict::NotLeader, b"", b""),
    ]
    .map(|(verdict, reply, receipt)| Reply::WithVerdict { verdict, reply, receipt })
}

fn page_request(pattern: Option<&[u8]>) -> KeyPageRequest<'_> {
    KeyPageRequest {
        database: Database(3),
        cursor: 5 << 32 | 77,
        end_slot: SLOTS,
        examine: 10,
        pattern,
        with_tombstones: false,
    }
}

fn slots(slots: &[u16]) -> SlotSet {
    let mut set = SlotSet::default();
    slots.iter().for_each(|slot| set.insert(Slot(*slot)));
    set
}

fn frame_of(message: &PeerMessage) -> Vec<u8> {
    let time_left_ms = if message.kind().is_answer() { 0 } else { 2000 };
    let header = FrameHeader {
        kind: message.kind(),
        request: 0x0102_0304_0506_0708,
        epoch: Epoch(9),
        time: Time(1_800_000_000_123 << 16),
        time_left_ms,
    };
    let mut out = Vec::new();
    put_frame(&mut out, &header, message.body());
    out
}

fn read_one(bytes: &[u8]) -> Result<Option<Frame>, WireError> {
    let mut frames = FrameDecoder::new(1 << 20);
    frames.input().extend_from_slice(bytes);
    frames.next_frame()
}

fn received(message: &PeerMessage) -> Frame {
    read_one(&frame_of(message)).expect("a frame").expect("whole")
}

/// Decodes a request or response, and returns the error, if any.
fn decode(frame: &Frame) -> Option<WireError> {
    if frame.header.kind.is_answer() { PeerResponse::decode(frame).err() } else { PeerRequest::decode(frame).err() }
}

fn all_messages() -> impl Iterator<Item = (&'static str, PeerMessage)> {
    requests().into_iter().chain(answers())
}

#[test]
fn messages_match_golden_bytes() {
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let written: String =
        all_messages().map(|(name, message)| format!("{name} {}\n", hex(frame_of(&message)))).collect();
    assert_eq!(
        written, GOLDEN,
        "a node of another build would no longer understand: this needs a new protocol version"
    );
}

#[test]
fn frame_decodes_from_any_split() {
    for (name, message) in all_messages() {
        let bytes = frame_of(&message);
        for cut in 0..bytes.len() {
            let mut frames = FrameDecoder::new(1 << 20);
            frames.input().extend_from_slice(&bytes[..cut]);
            assert_eq!(frames.next_frame(), Ok(None), "{name} cut at {cut}");
            frames.input().extend_from_slice(&bytes[cut..]);
            let frame = frames.next_frame().expect(name).expect("whole now");
            assert_eq!((frame.header.kind, &frame.body[..]), (message.kind(), message.body()), "{name}");
            assert_eq!((frame.header.request, frame.header.epoch.0), (0x0102_0304_0506_0708, 9));
            assert_eq!(frames.next_frame(), Ok(None), "nothing is left of {name}");
        }
    }
}

#[test]
fn every_flipped_bit_of_a_frame_is_found() {
    for (name, message) in all_messages() {
        let bytes = frame_of(&message);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // A larger length prefix waits for more bytes; every other flip is rejected.
            let found = read_one(&flipped);
            assert!(found.is_err() || (bit < 32 && found == Ok(None)), "{name}, bit {bit}: {found:?}");
        }
    }
}

#[test]
fn oversized_frame_is_rejected_by_its_length() {
    let mut frames = FrameDecoder::new(1000);
    frames.input().extend_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(frames.next_frame(), Err(WireError::Length { most: 1000, .. })));
    assert!(frames.input().capacity() < 4096, "nothing is allocated for what is only announced");
    assert!(matches!(read_one(&[1, 0, 0, 0]), Err(WireError::Length { announced: 5, .. })));
}

#[test]
fn requests_round_trip() {
    let of = |name: &str| received(&requests().into_iter().find(|(known, _)| *known == name).expect("known").1);
    let frame = of("read");
    let Ok(PeerRequest::Read(items)) = PeerRequest::decode(&frame) else { panic!("no read") };
    assert_eq!(items.len(), 3);
    let items: Vec<_> = items.map(|item| (item.extent, item.database, item.key)).collect();
    let expected: [(ReadExtent, &[u8]); 3] =
        [(ReadExtent::Context, b"key:1"), (ReadExtent::RecordDigest, b""), (ReadExtent::Record, b"\r\n")];
    assert_eq!(items, expected.map(|(extent, key)| (extent, Database(0), key)));

    let frame = of("write");
    let Ok(PeerRequest::Write(items)) = PeerRequest::decode(&frame) else { panic!("no write") };
    let items: Vec<_> = items.collect();
    let origins: Vec<_> = items.iter().map(|item| (item.origin, item.fence.0)).collect();
    let expected = [
        (WriteOrigin::Fresh, 0),
        (WriteOrigin::ReadRepair, 77),
        (WriteOrigin::Hint, 0),
        (WriteOrigin::AntiEntropy, 1),
        (WriteOrigin::Transfer, 0),
    ];
    assert_eq!(origins, expected);
    assert!(items.iter().all(|item| item.key == b"key:1" && item.database == Database(15)));
    assert_eq!((items[0].record, items[1].record), (single().as_bytes(), siblings().as_bytes()));

    let frame = of("forward");
    let Ok(PeerRequest::Forward(mut items)) = PeerRequest::decode(&frame) else { panic!("no forward") };
    let command = items.next().expect("one");
    assert_eq!((command.database, command.protocol), (Database(3), RespVersion::Resp3));
    assert_eq!((command.read_level, command.write_level, command.arguments.count()), ("QUORUM", "2", 3));
    assert_eq!(command.arguments.iter().collect::<Vec<_>>(), [&b"SET"[..], b"key:1", b""]);
    let spans: Vec<Span> = command.arguments.spans().collect();
    assert!(Args::new(&frame.body, &spans).iter().eq(command.arguments.iter()), "spans point into the body");

    let frame = of("forward-conditional");
    let Ok(PeerRequest::Forward(mut items)) = PeerRequest::decode(&frame) else { panic!("no forward") };
    let command = items.next().expect("one");
    assert_eq!(command.watched, Some(WatchedFingerprint { hash: 0x0102_0304_0506_0708, newest: Time(9) }));
    assert_eq!((command.protocol, command.arguments.count()), (RespVersion::Resp3, 3));

    let frame = of("forward-judged");
    let Ok(PeerRequest::Forward(items)) = PeerRequest::decode(&frame) else { panic!("no forward") };
    let wanted: Vec<_> = items.map(|item| (item.wants_verdict, item.wants_receipt, item.watched.is_some())).collect();
    assert_eq!(wanted, [(true, false, false), (true, true, true)]);

    let frame = of("cold");
    assert!(matches!(PeerRequest::decode(&frame), Ok(PeerRequest::Cold { topic: 7, bytes: b"postcard" })));
    assert!(matches!(PeerRequest::decode(&of("ping")), Ok(PeerRequest::Ping)));

    for (name, pattern) in [("page", None), ("page-pattern", Some(&b"a*"[..]))] {
        let frame = of(name);
        assert!(
            matches!(PeerRequest::decode(&frame), Ok(PeerRequest::Page(request)) if request == page_request(pattern)),
            "{name}"
        );
    }
    let frame = of("count");
    let Ok(PeerRequest::Count(request)) = PeerRequest::decode(&frame) else { panic!("no count") };
    assert_eq!(
        (request.database, request.slots.iter().collect::<Vec<_>>()),
        (Database(3), [0, 9, SLOTS - 1].map(Slot).to_vec())
    );
}

#[test]
fn limited_reads_match_their_bytes_and_round_trip() {
    let item = ReadItem { extent: ReadExtent::Limited(300), database: Database(2), key: b"k", ballot: None };
    let frame = received(&batch(MessageKind::Read, |out| out.push(&item)));
    assert_eq!(frame.body[2..], [8, 2, 0xac, 2, 1, b'k']);
    let Ok(PeerRequest::Read(items)) = PeerRequest::decode(&frame) else { panic!("no read") };
    assert_eq!(Vec::from_iter(items), [item]);

    let outline = ReadAnswer::Outline { floor: Time(5), value_bytes: 301, record: b"r" };
    let frame = received(&batch(MessageKind::ReadAnswer, |out| out.push(&outline)));
    assert_eq!(frame.body[2..], [8, 5, 0, 0, 0, 0, 0, 0, 0, 0xad, 2, 1, b'r']);
    let Ok(PeerResponse::Read(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    assert_eq!(Vec::from_iter(items), [outline]);
}

#[test]
fn responses_round_trip() {
    let of = |name: &str| received(&answers().into_iter().find(|(known, _)| *known == name).expect("known").1);
    let frame = of("read-answer");
    let Ok(PeerResponse::Read(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    let items: Vec<_> = items.collect();
    let [ReadAnswer::Nothing, ReadAnswer::RecordDigest(context), ReadAnswer::RecordDigest(digest), record, refused] =
        items[..]
    else {
        panic!("{items:?}")
    };
    assert_eq!(context.entries().collect::<Vec<_>>(), [dot(1, 5), dot(2, 9)]);
    assert!(context.versions().is_none());
    assert_eq!(digest.entries().collect::<Vec<_>>(), [dot(2, 9)], "what is not above the floor is left out");
    let versions = digest.versions().expect("asked for").map(|version| (version.dot, version.expiry));
    let live = siblings();
    assert!(versions.eq(live.view().versions().map(|version| (version.dot, version.expiry))), "versions stay");
    assert_eq!(digest.floor(), Time(5));
    let whole = ReadAnswer::Record { floor: Time(1), fence: Time(2), record: live.as_bytes() };
    assert_eq!(record, whole);
    let busy = Refusal { reason: RefusalReason::Busy, text: "the read pool is full" };
    assert_eq!(refused, ReadAnswer::Refused(busy));

    let frame = of("write-answer");
    let Ok(PeerResponse::Write(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    let skew = WriteAnswer::Refused(Refusal::bare(RefusalReason::Skew));
    assert_eq!(items.collect::<Vec<_>>(), [WriteAnswer::Merged, WriteAnswer::Ignored, skew]);

    let frame = of("forward-answer");
    let Ok(PeerResponse::Forward(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    let not_member = Reply::Refused(Refusal::bare(RefusalReason::NotMember));
    assert_eq!(items.collect::<Vec<_>>(), [Reply::Bytes(b"+OK\r\n"), not_member]);
    let frame = of("forward-answer-told");
    let Ok(PeerResponse::Forward(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    assert_eq!(items.collect::<Vec<_>>(), [Reply::WithReceipt { reply: b"+OK\r\n", receipt: b"receipt" }]);
    let frame = of("forward-answer-judged");
    let Ok(PeerResponse::Forward(items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    assert_eq!(items.collect::<Vec<_>>(), verdict_replies());

    let frame = of("refused");
    let Ok(PeerResponse::Refused(refused)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    assert_eq!((refused.refusal, refused.payload), (Refusal::bare(RefusalReason::OtherEpoch), &b"topology"[..]));

    let frame = of("page-answer");
    let Ok(PeerResponse::Page(page)) = PeerResponse::decode(&frame) else { panic!("no page") };
    assert_eq!((page.next, page.examined, page.keys.len()), (7 << 32 | 5, 300, 2));
    assert!(page.keys.eq([(1, &b"key:1"[..]), (u64::MAX, b"")]));
    assert!(matches!(PeerResponse::decode(&of("count-answer")), Ok(PeerResponse::Count(1_000_000))));
}

#[test]
fn truncated_or_extended_message_is_rejected() {
    for (name, message) in all_messages() {
        let whole = received(&message);
        assert_eq!(decode(&whole), None, "{name}");
        let is_open = matches!(message.kind(), MessageKind::Cold | MessageKind::ColdAnswer | MessageKind::Refused);
        for end in (0..message.body().len()).filter(|end| !is_open || *end == 0) {
            let cut = Frame { header: whole.header, body: whole.body.slice(..end) };
            assert!(decode(&cut).is_some(), "{name} cut at {end}");
        }
        let more = Frame { header: whole.header, body: [message.body(), b"x"].concat().into() };
        assert_eq!(decode(&more).is_none(), is_open, "{name} with a byte more");
    }
}

#[test]
fn invalid_values_are_rejected() {
    let check = |kind, body: &[u8], expected: &str| {
        let header = received(&PeerMessage::ping()).header;
        let frame = Frame { header: FrameHeader { kind, ..header }, body: body.to_vec().into() };
        let refused = decode(&frame).expect(expected).to_string();
        assert!(refused.contains(expected), "{refused}");
    };
    let entry = |actor: u64, time: u64| [actor.to_le_bytes(), time.to_le_bytes()].concat();
    let digest =
        |count: u8, entries: &[Vec<u8>]| [&[1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, count][..], &entries.concat()].concat();
    check(MessageKind::Read, &[1, 0, 1, 33, 0], "bad database (33)");
    check(MessageKind::Read, &[1, 0, 9, 0, 0], "bad extent of a read (9)");
    check(MessageKind::Read, &[1, 16], "4097 items, at most 4096");
    check(MessageKind::Write, &[1, 0, 8, 0, 0, 0], "bad origin of a write (8)");
    check(MessageKind::Write, &[1, 0, 17, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "bad fence (0)");
    check(MessageKind::Forward, &[1, 0, 0, 2, 0, 0, 0], "bad number of arguments (0)");
    check(MessageKind::Forward, &[1, 0, 0, 4, 0, 0, 1, 0], "bad protocol (4)");
    check(MessageKind::Forward, &[1, 0, 0, 2, 1, 0xff, 0, 1, 0], "invalid text");
    check(MessageKind::Forward, &[1, 0, 0, 2, 0, 0, 0xff, 0xff, 0xff, 0x7f], "arguments, at most 1048576");
    check(MessageKind::Page, &[32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "bad database (32)");
    check(MessageKind::Page, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 64, 0, 0, 0, 0, 0], "bad end of a page (16385)");
    check(MessageKind::Page, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4], "bad page flags (4)");
    check(MessageKind::PageAnswer, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0], "2 keys, at most 1");
    check(MessageKind::PageAnswer, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0], "bad mark (0)");
    check(MessageKind::WriteAnswer, &[1, 0, 2, 99, 0], "bad reason (99)");
    check(MessageKind::ForwardAnswer, &[1, 0, 3, 99, 0, 0], "bad verdict (99)");
    check(MessageKind::ReadAnswer, &digest(2, &[entry(2, 1), entry(1, 1)]), "actors out of order");
    check(MessageKind::ReadAnswer, &digest(2, &[entry(1, 1), entry(1, 2)]), "actors out of order");
    check(MessageKind::ReadAnswer, &digest(1, &[entry(1, 0)]), "bad time of a dot (0)");
    check(MessageKind::ReadAnswer, &digest(1, &[entry(1, u64::MAX)]), "bad time of a dot");
    check(MessageKind::ReadAnswer, &[1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xff, 0], "bad time (18374686479671623680)");
    check(MessageKind::ReadAnswer, &[1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0x81, 4], "513 actors, at most 512");
}

#[test]
fn shared_message_has_a_flag_in_its_count() {
    for (is_shared, count) in [(false, [1, 0]), (true, [1, 0x80])] {
        let message = batch(MessageKind::Read, |out| {
            out.set_shared(is_shared);
            out.push(&ReadItem { extent: ReadExtent::Context, database: Database(0), key: b"k", ballot: None });
        });
        let frame = received(&message);
        let Ok(PeerRequest::Read(items)) = PeerRequest::decode(&frame) else { panic!("no read") };
        assert_eq!((&message.body()[..2], items.len(), items.is_shared()), (&count[..], 1, is_shared));
    }
}

#[test]
fn long_text_is_truncated_at_a_char_boundary() {
    let text = "ä".repeat(TEXT_LIMIT);
    let message = batch(MessageKind::WriteAnswer, |out| {
        out.push(&WriteAnswer::Refused(Refusal { reason: RefusalReason::Failed, text: &text }));
    });
    let frame = received(&message);
    let Ok(PeerResponse::Write(mut items)) = PeerResponse::decode(&frame) else { panic!("no answer") };
    let Some(WriteAnswer::Refused(refusal)) = items.next() else { panic!("no refusal") };
    assert_eq!(refusal.text, &text[..TEXT_LIMIT]);
}

#[test]
fn response_kinds_match_request_kinds() {
    assert!(
        MessageKind::Write.is_answered_by(MessageKind::WriteAnswer)
            && MessageKind::Write.is_answered_by(MessageKind::Refused)
    );
    assert!(
        !MessageKind::Write.is_answered_by(MessageKind::ReadAnswer)
            && !MessageKind::Refused.is_answered_by(MessageKind::Refused)
    );
}

#[test]
#[should_panic(expected = "more than 4096 items")]
fn a_batch_has_a_limit() {
    let mut batch = MessageBuilder::new(MessageKind::WriteAnswer);
    for _ in 0..=ITEMS_LIMIT {
        batch.push(&WriteAnswer::Merged);
    }
}

#[test]
#[should_panic(expected = "an item of WriteAnswer in a message of Read")]
fn a_batch_takes_items_of_its_kind() {
    MessageBuilder::new(MessageKind::Read).push(&WriteAnswer::Merged);
}
