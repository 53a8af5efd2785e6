#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    bellows_ingress::fuzzing::proxy_header(input);
});
