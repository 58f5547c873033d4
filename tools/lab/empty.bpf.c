// SPDX-License-Identifier: GPL-2.0-or-later
/* Programs that do nothing, at every hook that a mount(2) of a tmpfs passes: what the hooks alone cost. */
#include "kernel_types.h"
#include <bpf/bpf_helpers.h>
#include <bpf/bpf_tracing.h>

#define NOTHING_AT(hook_, name_)                                                                                 \
	SEC(hook_) int BPF_PROG(name_) { return 0; }

NOTHING_AT("lsm.s/sb_mount", gate_sb_mount)
NOTHING_AT("lsm/fs_context_parse_param", note_param)
NOTHING_AT("fentry/vfs_get_tree", note_get_tree)
NOTHING_AT("lsm.s/sb_alloc_security", gate_sb_alloc)
NOTHING_AT("fexit/vfs_get_tree", note_got_tree)
NOTHING_AT("lsm.s/sb_kern_mount", check_kern_mount)
NOTHING_AT("fentry/put_fs_context", forget_params)

char LICENSE[] SEC("license") = "GPL";
