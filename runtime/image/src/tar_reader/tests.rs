//! Archives written by hand, and by the crate `tar`, whose writer has no part in reading.

use super::*;

const LIMIT: u64 = 64 << 10;

type Entries = Vec<(TarHeader, Vec<u8>)>;

fn read_all(archive: &[u8]) -> Result<Entries, String> {
    let mut reader = TarReader::new(archive, LIMIT);
    let mut entries = Vec::new();
    let shown = |error| match error {
        VisitError::EntryRule(rule) => rule.to_string(),
        VisitError::Unreadable(error) => error.to_string(),
        VisitError::Error(error) => error.to_string(),
    };
    while let Some(header) = reader.next_entry().map_err(shown)? {
        let mut content = Vec::new();
        reader.read_to_end(&mut content).map_err(|error| error.to_string())?;
        entries.push((header, content));
    }
    Ok(entries)
}

/// One entry with content, preceded by extension headers.
fn entry(mut header: tar::Header, kind: u8, name: &str, content: &[u8]) -> Vec<u8> {
    header.set_path(name).expect("a short name");
    header.set_entry_type(tar::EntryType::new(kind));
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(7);
    header.set_size(content.len() as u64);
    header.set_cksum();
    let padding = vec![0; content.len().next_multiple_of(BLOCK_BYTES) - content.len()];
    [header.as_bytes(), content, &padding].concat()
}

fn pax(records: &[(&str, &[u8])]) -> Vec<u8> {
    let mut body = Vec::new();
    for (key, value) in records {
        let rest = key.len() + value.len() + 3;
        let length = (rest + 1..).find(|length| *length == rest + length.to_string().len()).expect("a length");
        body.extend([format!("{length} {key}=").as_bytes(), value, b"\n"].concat());
    }
    entry(tar::Header::new_ustar(), b'x', "pax", &body)
}

fn file(name: &str, content: &[u8]) -> Vec<u8> {
    entry(tar::Header::new_ustar(), b'0', name, content)
}

#[test]
fn pax_values_can_contain_newlines() {
    let capability = b"\x01\0\0\x02\n\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let records: [(&str, &[u8]); 4] =
        [("SCHILY.xattr.security.capability", capability), ("path", b"a\nb"), ("uid", b"70000"), ("mtime", b"-1.25")];
    let found = read_all(&[pax(&records), file("short", b"hello")].concat()).expect("readable");
    let (header, content) = &found[0];
    assert_eq!((header.path.as_slice(), header.uid, header.mtime), (&b"a\nb"[..], 70_000, (-2, 750_000_000)));
    assert_eq!(header.attributes, [(b"security.capability".to_vec(), capability.to_vec())]);
    assert_eq!(content, b"hello");
}

#[test]
fn long_names_and_unusual_headers() {
    let long = "d/".repeat(120) + "f";
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(2);
    builder.append_data(&mut header, &long, &b"hi"[..]).expect("written");
    let global = entry(tar::Header::new_ustar(), b'g', "pax_global_header", b"11 comment=");
    let archive = [global, builder.into_inner().expect("written")].concat();
    let found = read_all(&archive).expect("readable");
    assert_eq!((found[0].0.path.as_slice(), found[0].1.as_slice()), (long.as_bytes(), &b"hi"[..]));
    // A link whose header has the size of its target, as some tools write it.
    let mut link = file("link", b"");
    link[124..135].copy_from_slice(b"00000000005");
    link[156] = b'1';
    let mut header = tar::Header::new_old();
    header.as_mut_bytes().copy_from_slice(&link);
    header.set_cksum();
    let found = read_all(&[header.as_bytes(), &file("next", b"")[..]].concat()).expect("readable");
    assert_eq!((found[0].0.size, found[1].0.path.as_slice()), (0, &b"next"[..]));
}

#[test]
fn numbers_in_all_formats() {
    assert_eq!(number(b"0000644\0").expect("octal"), 0o644);
    assert_eq!(number(b"  644 \0\0").expect("octal"), 0o644);
    assert_eq!(number(b"\0\0\0\0\0\0\0\0").expect("blank"), 0);
    assert_eq!(number(b"\x80\0\0\0\0\x01\x11\x70").expect("binary"), 70_000);
    assert_eq!(number(&[0xff; 12]).expect("binary"), -1);
    assert!(
        number(b"9").is_err()
            && number(&[0x80, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]).is_err()
    );
}

#[test]
fn sparse_files_of_all_formats() {
    let expected = [&[0; 600][..], b"data", &[0; 996], b"end", &[0; 97]].concat();
    let map = "600,4,1600,3";
    let named = |more: &[(&'static str, &'static [u8])]| [&[("GNU.sparse.name", &b"real"[..])], more].concat();
    let v0_1 = pax(&named(&[("GNU.sparse.size", b"1700"), ("GNU.sparse.map", map.as_bytes())]));
    let pairs: [(&str, &[u8]); 5] = [
        ("GNU.sparse.size", b"1700"),
        ("GNU.sparse.offset", b"600"),
        ("GNU.sparse.numbytes", b"4"),
        ("GNU.sparse.offset", b"1600"),
        ("GNU.sparse.numbytes", b"3"),
    ];
    let v0_0 = pax(&named(&pairs));
    let v1_0 = pax(&named(&[("GNU.sparse.major", b"1"), ("GNU.sparse.minor", b"0"), ("GNU.sparse.realsize", b"1700")]));
    let mut stored = b"2\n600\n4\n1600\n3\n".to_vec();
    stored.resize(BLOCK_BYTES, 0);
    stored.extend(b"dataend");
    for (title, archive) in [
        ("0.0", [v0_0, file("GNUSparseFile.1/real", b"dataend")].concat()),
        ("0.1", [v0_1, file("GNUSparseFile.1/real", b"dataend")].concat()),
        ("1.0", [v1_0, file("GNUSparseFile.1/real", &stored)].concat()),
    ] {
        let found = read_all(&[archive, file("next", b"x")].concat()).expect(title);
        assert_eq!((found[0].0.path.as_slice(), found[0].0.size), (&b"real"[..], 1700), "{title}");
        assert_eq!(found[0].1, expected, "{title}");
        assert_eq!(found[1].1, b"x", "{title}");
    }
}

#[test]
fn damaged_archives_are_refused() {
    let good = file("name", b"hello");
    let mut wrong_sum = good.clone();
    wrong_sum[0] ^= 1;
    assert!(read_all(&wrong_sum).expect_err("damaged").contains("checksum"));
    assert!(read_all(&good[..300]).is_err());
    let overlap = pax(&[("GNU.sparse.size", b"100"), ("GNU.sparse.map", b"0,3,2,2")]);
    assert!(read_all(&[overlap, good.clone()].concat()).expect_err("overlap").contains("not in order"));
    for records in [&b"5 a=\n"[..], b"9 a=b\n", b"x a=b\n", b"6 abc\n"] {
        let malformed = entry(tar::Header::new_ustar(), b'x', "pax", records);
        let result = read_all(&[malformed, good.clone()].concat());
        assert!(records == b"5 a=\n" || result.is_err(), "{}", records.escape_ascii());
    }
    let endless = pax(&[("comment", &vec![b'x'; LIMIT as usize])]);
    assert!(read_all(&endless).expect_err("too long").contains("headers"));
}
