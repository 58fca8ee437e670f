//! Programs that call PMIx themselves.

use super::file;
use ssi_tests::{Cluster, cluster};

const GROUPS: &str = r#"#include <pmix.h>
#include <stdio.h>
int main(void) {
    pmix_proc_t me, all, next; pmix_info_t asked[2], own[2], qualifier, *results; pmix_value_t *found[2];
    const char *keys[2] = {PMIX_GROUP_LOCAL_CID, "ordinary"}; size_t count, id = 0;
    if (PMIx_Init(&me, NULL, 0)) return 1;
    all = next = me, all.rank = PMIX_RANK_WILDCARD, next.rank = (me.rank + 1) % 3;
    for (size_t round = 0; round < 2; round++) {
        size_t local = 10 * round + me.rank;
        pmix_data_array_t list = {PMIX_INFO, 2, own};
        for (int k = 0; k < 2; k++) PMIx_Info_load(&own[k], keys[k], &local, PMIX_SIZE);
        PMIx_Info_load(&asked[0], PMIX_GROUP_ASSIGN_CONTEXT_ID, NULL, PMIX_BOOL);
        PMIx_Info_load(&asked[1], PMIX_GROUP_INFO, &list, PMIX_DATA_ARRAY);
        if (PMIx_Group_construct("group", &all, 1, asked, 2, &results, &count)) return 2;
        for (size_t i = 0; i < count; i++)
            if (PMIX_CHECK_KEY(&results[i], PMIX_GROUP_CONTEXT_ID)) id = results[i].value.data.size;
        PMIx_Info_load(&qualifier, PMIX_GROUP_CONTEXT_ID, &id, PMIX_SIZE);
        qualifier.flags |= PMIX_INFO_QUALIFIER;
        /* From 5.0.3 on, OpenPMIx 5 sends a reserved key without its qualifier, and its client then misses it, under
         * any launcher. The request for an ordinary key brings all of the rank's values whole. */
        int first = PMIX_VERSION_MAJOR == 5 && PMIX_NUMERIC_VERSION >= 0x50003;
        if (PMIx_Get(&next, keys[first], &qualifier, 1, &found[first])) return 3;
        if (PMIx_Get(&next, keys[!first], &qualifier, 1, &found[!first])) return 3;
        if (found[0]->data.size != found[1]->data.size) return 5;
        printf("%zx/%zu\n", id, found[0]->data.size);
        if (PMIx_Group_destruct("group", NULL, 0)) return 4;
    }
    return PMIx_Finalize(NULL, 0);
}
"#;

const FENCES: &str = r#"#include <pmix.h>
int main(int argc, char **argv) {
    static char data[1 << 20]; pmix_proc_t me; pmix_info_t collect;
    pmix_value_t value = {PMIX_BYTE_OBJECT, {.bo = {data, sizeof data}}};
    for (size_t i = 0; i < sizeof data; i++) data[i] = random();
    PMIx_Info_load(&collect, PMIX_COLLECT_DATA, NULL, PMIX_BOOL);
    if (PMIx_Init(&me, NULL, 0) || PMIx_Put(PMIX_GLOBAL, "key", &value) || PMIx_Commit()) return 1;
    for (int rounds = atoi(argv[1]); rounds > 0; rounds--)
        if (PMIx_Fence(NULL, 0, &collect, 1)) return 2;
    return PMIx_Finalize(NULL, 0);
}
"#;

fn compile(cluster: &Cluster, source: &str) -> String {
    let (source, program) =
        (file(cluster, "client.c", source), cluster.dir.join("client").display().to_string());
    cluster.ok(1, &format!("cc -o {program} {source} $(pkg-config --cflags --libs pmix)"));
    program
}

/// Makes the PMIx calls of Open MPI 5's MPI_Comm_create_from_group directly, since Debian 12 has only Open MPI 4.
#[test]
fn each_group_gets_a_context_id_and_its_members_data() {
    let cluster = cluster!(2);
    let program = compile(&cluster, GROUPS);
    for hosts in ["1:2,2", "1:3"] {
        assert_eq!(
            cluster.ok(1, &format!("lines=$(ssirun -H {hosts} {program}) && echo \"$lines\" | sort | xargs")),
            "fffffffe/10 fffffffe/11 fffffffe/12 ffffffff/0 ffffffff/1 ffffffff/2"
        );
    }
}

#[test]
#[ignore = "long"]
fn the_agent_frees_the_data_of_fences() {
    let cluster = cluster!(2);
    let program = compile(&cluster, FENCES);
    let [few, many] = [5, 45].map(|rounds| {
        let job = format!("ssirun -H 1,2 sh -c '{program} {rounds} && ps -o rss= -p $PPID'");
        cluster.ok(1, &job).lines().map(|line| line.trim().parse::<u32>().unwrap()).max().unwrap()
    });
    // OpenPMIx 4.2.2 itself leaks 3 MiB per fence. If the agent also leaked the fence's data it would be 4 MiB, so allow 3.5.
    assert!(many < few + 40 * 3_584, "{few} KiB after 5 fences, {many} after 45");
}
