//! Tells whether a processor can run what another has run.
//!
//! On x86-64 most flags of `/proc/cpuinfo` describe the kernel, the firmware or mitigations, and differ between equal
//! processors. So only those count that stand for instructions which a process can use.

/// Families of instruction sets, which cover their future members too.
const PREFIXES: [&str; 9] = ["3dnow", "amx", "apx", "avx", "bmi", "fma", "mmx", "sha", "sse"];
const NAMES: &str = "\
    abm adx aes cldemote clflush clflushopt clwb clzero cmov cmpccxadd cx16 cx8 f16c fpu fsgsbase fxsr gfni hle \
    lahf_lm lwp misalignsse movbe movdir64b movdiri movrs mwaitx ospke pclmulqdq pni popcnt rdpid rdpru rdrand \
    rdseed rdtscp rtm serialize sm3 sm4 ssse3 tbm tsc tsxldtrk vaes vpclmulqdq waitpkg xgetbv1 xop xsave xsavec \
    xsaveopt";

fn is_instruction_set(flag: &str) -> bool {
    // The other architectures list only what they offer to processes.
    !cfg!(target_arch = "x86_64")
        || PREFIXES.iter().any(|prefix| flag.starts_with(prefix))
        || NAMES.split(' ').any(|name| name == flag)
}

/// The instruction sets among the flags of `source` that `target` lacks.
pub fn lacking<'a>(source: &'a str, target: &str) -> Vec<&'a str> {
    source
        .split(' ')
        .filter(|flag| is_instruction_set(flag) && !target.split(' ').any(|own| own == *flag))
        .collect()
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    #[test]
    fn flags_of_the_kernel_and_the_firmware_do_not_count() {
        let source =
            "sse2 vmx ibt ibpb_exit_to_user user_shstk hypervisor ht xsaves avx512_fp16 amx_tile aes bmi2";
        assert_eq!(super::lacking(source, "sse2 bmi2 pti"), ["avx512_fp16", "amx_tile", "aes"]);
    }
}
