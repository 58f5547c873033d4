/* SPDX-License-Identifier: GPL-2.0-or-later */
/* The system call that a task is in.  Everything that depends on the architecture is here.  The other programs and user
 * space use the numbers of x86-64, and those of i386 for 32-bit calls. */
#ifndef CALLS_H
#define CALLS_H

#include "kernel_types.h"
#include <bpf/bpf_helpers.h>

static __always_inline struct pt_regs *task_registers(void)
{
	return (void *)bpf_task_pt_regs(bpf_get_current_task_btf());
}

#if defined(__TARGET_ARCH_x86)

#define CALL_ARG1(regs_) ((regs_)->di)
#define CALL_ARG2(regs_) ((regs_)->si)
#define CALL_ARG3(regs_) ((regs_)->dx)

/* ax is -ENOSYS from the entry until the call returns (arch/x86/entry/entry_64.S).  It is 0 in a kernel thread or a worker
 * of io_uring (copy_thread(), arch/x86/kernel/process.c). */
static __always_inline bool in_call(struct pt_regs *regs)
{
	return regs->ax == (unsigned long)-ENOSYS;
}

static __always_inline bool in_32_bit_call(void)
{
	return bpf_get_current_task_btf()->thread_info.status & TS_COMPAT;
}

static __always_inline int call_number(struct pt_regs *regs)
{
	return regs->orig_ax;
}

#elif defined(__TARGET_ARCH_arm64)

#define CALL_ARG1(regs_) ((regs_)->orig_x0)
#define CALL_ARG2(regs_) ((regs_)->regs[1])
#define CALL_ARG3(regs_) ((regs_)->regs[2])
#define NR_UNNAMED 1000 /* is added to the numbers that nobody looks for, so that none passes for another call */

/* x0 holds the first argument until the result takes its place (el0_svc_common(), arch/arm64/kernel/syscall.c).  A kernel
 * thread has only zeroes, and an interrupt has the number -1. */
static __always_inline bool in_call(struct pt_regs *regs)
{
	return regs->syscallno > 0 && regs->regs[0] == regs->orig_x0;
}

static __always_inline bool in_32_bit_call(void)
{
	return bpf_get_current_task_btf()->thread_info.flags & 1UL << TIF_32BIT;
}

/* Not static: the verifier goes through a global function once, and not once for each caller. */
__noinline int x86_call_number(int number)
{
	if (number < 0 || number >= 403)
		return number; /* none, or one of the newer calls, which have the same number everywhere */
	if (in_32_bit_call()) { /* arch/arm64/tools/syscall_32.tbl */
		switch (number) {
		case 4: case 21: case 33: case 54: case 115: case 146: case 181: case 187: case 239:
			return number; /* write mount access ioctl swapoff writev pwrite64 sendfile sendfile64 */
		case 269: return 271; /* utimes */
		case 326: return 299; /* futimesat */
		case 334: return 307; /* faccessat */
		case 340: return 313; /* splice */
		case 348: return 320; /* utimensat */
		case 391: return 377; /* copy_file_range */
		}
		return number + NR_UNNAMED;
	}
	switch (number) { /* include/uapi/asm-generic/unistd.h */
	case 29: return NR_IOCTL;
	case 39: return 166; /* umount2 */
	case 40: return NR_MOUNT;
	case 48: return 269; /* faccessat */
	case 56: return 257; /* openat */
	case 64: return NR_WRITE;
	case 66: return 20;   /* writev */
	case 68: return 18;   /* pwrite64 */
	case 70: return 296;  /* pwritev */
	case 71: return 40;   /* sendfile */
	case 76: return 275;  /* splice */
	case 88: return 280;  /* utimensat */
	case 224: return 167; /* swapon */
	case 225: return 168; /* swapoff */
	case 265: return 304; /* open_by_handle_at */
	case 285: return 326; /* copy_file_range */
	case 287: return 328; /* pwritev2 */
	}
	return number + NR_UNNAMED;
}

static __always_inline int call_number(struct pt_regs *regs)
{
	return x86_call_number(regs->syscallno);
}

#endif

/* The registers with which this task entered the system call that it is in, or NULL.  There are none in a kernel thread or
 * a worker of io_uring, and none for work that a task does on its way back to user space. */
static __always_inline struct pt_regs *call_registers(void)
{
	struct pt_regs *regs = task_registers();

	return in_call(regs) ? regs : NULL;
}

#endif
