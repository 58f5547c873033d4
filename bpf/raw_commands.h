/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Reads the raw command that an ioctl or a request of io_uring carries, and tells what it changes. */
#ifndef RAW_COMMANDS_H
#define RAW_COMMANDS_H

#include "raw_disks.h"

struct raw_command {
	__u64 file;
	__u32 reach; /* enum enf_reach */
	__u32 opcode;
	__u32 nsid; /* these two of NVMe */
	__u32 cdw10;
	__u32 judged; /* the last disk that was */
	int error;
};

struct cdb { __u8 bytes[ENF_CDB_BYTES]; };

/* How struct nvme_passthru_cmd and its relatives begin, for callers of any width (include/uapi/linux/nvme_ioctl.h). */
struct nvme_head { __u8 opcode, flags, reserved[2]; __u32 nsid, between[8], cdw10; };

/* Not static, as note_change(). */
__noinline int scsi_changes(const struct cdb *cdb)
{
	return cdb && enf_scsi_changes(cdb->bytes);
}

/* True if the caller's memory was read.  waits: this hook can sleep until a page is there. */
static __always_inline bool read_caller(void *to, __u32 bytes, __u64 from, bool waits)
{
	return !(waits ? bpf_copy_from_user(to, bytes, (void *)from) : bpf_probe_read_user(to, bytes, (void *)from));
}

/* What a command that cannot be read may change.  If we have waited for its page, the kernel answers EFAULT itself. */
static __always_inline __u32 if_unread(__u32 reach, bool waits)
{
	return waits ? ENF_NOTHING : reach;
}

static __always_inline void read_cdb(struct raw_command *c, __u64 from, __u64 bytes, bool waits)
{
	struct cdb cdb = {};

	barrier_var(bytes); /* keep the bound where the verifier sees it */
	if (bytes > sizeof(cdb))
		bytes = sizeof(cdb);
	if (!read_caller(&cdb, bytes, from, waits))
		c->reach = if_unread(ENF_OWN_DISK, waits);
	else if (scsi_changes(&cdb))
		c->reach = ENF_OWN_DISK;
	c->opcode = cdb.bytes[0];
}

/* Finds the SCSI command of an ioctl.  Returns its length, or -1 if the caller's memory cannot be read.  Only 64-bit
 * callers can wait. */
static __always_inline long locate_cdb(unsigned int cmd, __u64 *at, bool waits)
{
	__u32 words[8] = {};
	__u8 opcode = 0;

	if (cmd == CDROM_SEND_PACKET)
		return 12; /* struct cdrom_generic_command begins with it */
	if (cmd == SCSI_IOCTL_SEND_COMMAND) { /* it follows two lengths, and its first bits tell its own */
		*at += 8;
		return read_caller(&opcode, 1, *at, waits) ? SCSI_COMMAND_SIZES >> (opcode >> 5) * 8 & 0xff : -1;
	}
	if (!read_caller(words, sizeof(words), *at, waits))
		return -1;
	if (words[0] == 'S') { /* struct sg_io_hdr: cmdp, cmd_len */
		*at = waits ? words[6] | (__u64)words[7] << 32 : words[5];
		return words[2] & 0xff;
	}
	*at = words[4] | (__u64)words[5] << 32; /* struct sg_io_v4: request, request_len; both protocols are 0 for a command */
	return words[0] == 'Q' && !words[1] && !words[2] ? words[3] : 0;
}

static __always_inline void note_nvme(struct raw_command *c, const struct nvme_head *head, bool admin)
{
	c->opcode = head->opcode;
	c->nsid = head->nsid;
	c->cdw10 = head->cdw10;
	c->reach = admin ? enf_nvme_admin_reach(head->opcode, head->nsid, head->cdw10) : enf_nvme_io_reach(head->opcode);
}

/* True if an ioctl may be one that read_ioctl() knows.  Every other ioctl pays only for this. */
static __always_inline bool may_carry_command(struct file *file, unsigned int cmd)
{
	struct inode *inode = file->f_inode;
	__u32 type = inode->i_mode & S_IFMT;
	__u16 number = cmd;

	if (type != S_IFBLK && type != S_IFCHR)
		return false;
	if (cmd != SG_IO && cmd != SCSI_IOCTL_SEND_COMMAND && cmd != CDROM_SEND_PACKET && cmd != HDIO_DRIVE_CMD && cmd != HDIO_DRIVE_TASK &&
	    (number < NVME_ADMIN_CMD || number > NVME_IO64_CMD_VEC) && (number < OPAL_REVERT_TPR || number > OPAL_REVERT_LSP))
		return false;
	return type == S_IFBLK || inode->i_rdev >> 20 == SCSI_GENERIC_MAJOR || inode->i_rdev >> 20 >= FIRST_DYNAMIC_MAJOR;
}

static __always_inline void read_ioctl(struct raw_command *c, unsigned int cmd, __u64 arg, bool waits)
{
	struct nvme_head head = {};
	__u8 ata[4] = {};
	bool admin = false;
	long bytes;

	switch (cmd & 0xffff) { /* the size in its upper half depends on the caller's width */
	case SG_IO: case SCSI_IOCTL_SEND_COMMAND: case CDROM_SEND_PACKET:
		bytes = locate_cdb(cmd, &arg, waits);
		if (bytes < 0)
			c->reach = if_unread(ENF_OWN_DISK, waits);
		else
			read_cdb(c, arg, bytes, waits);
		break;
	case HDIO_DRIVE_CMD: case HDIO_DRIVE_TASK: /* drivers/ata/libata-scsi.c */
		if (!read_caller(ata, sizeof(ata), arg, waits))
			c->reach = if_unread(ENF_OWN_DISK, waits);
		else if (enf_ata_changes(ata[0], cmd == HDIO_DRIVE_CMD ? ata[2] : ata[1]))
			c->reach = ENF_OWN_DISK;
		break;
	case NVME_ADMIN_CMD: case NVME_ADMIN64_CMD:
		admin = true;
		__attribute__((fallthrough));
	case NVME_SUBMIT_IO: case NVME_IO_CMD: case NVME_IO64_CMD: case NVME_IO64_CMD_VEC:
		if (read_caller(&head, sizeof(head), arg, waits))
			note_nvme(c, &head, admin);
		else
			c->reach = if_unread(admin ? ENF_ALL_NAMESPACES : ENF_OWN_DISK, waits);
		break;
	case OPAL_REVERT_TPR: case OPAL_ERASE_LR: case OPAL_SECURE_ERASE_LR: case OPAL_PSID_REVERT_TPR: case OPAL_REVERT_LSP:
		c->reach = next_disk(c->file, ENF_ALL_NAMESPACES, 0) ? ENF_ALL_NAMESPACES : ENF_OWN_DISK; /* the whole drive */
		break;
	}
}

/* The driver's part of a request's entry in the submission queue. */
static __always_inline const void *uring_payload(struct io_uring_cmd *request)
{
	if (bpf_core_field_exists(request->sqe))
		return (void *)BPF_CORE_READ(request, sqe) + URING_PAYLOAD_AT;
	return BPF_CORE_READ((struct io_uring_cmd___old *)request, cmd);
}

static __always_inline void read_uring(struct raw_command *c, struct io_uring_cmd *request)
{
	struct { __u64 request; __u32 request_len, protocol, subprotocol; } scsi = {}; /* struct bsg_uring_cmd begins so */
	__u32 op = request->cmd_op & 0xffff;
	struct nvme_head head = {};

	if (op >= NVME_URING_IO && op <= NVME_URING_ADMIN_VEC) {
		bpf_probe_read_kernel(&head, sizeof(head), uring_payload(request));
		note_nvme(c, &head, op >= NVME_URING_ADMIN);
	} else if (class_of(device_of_node(BPF_CORE_READ(request, file, f_inode))) == CLASS_BSG) {
		bpf_probe_read_kernel(&scsi, sizeof(scsi), uring_payload(request));
		if (!scsi.protocol && !scsi.subprotocol)
			read_cdb(c, scsi.request, scsi.request_len, false);
	}
}

#endif
