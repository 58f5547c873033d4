/* SPDX-License-Identifier: GPL-2.0-or-later */
/* Which raw commands change the data on a disk.  All others pass, those of vendors too.  These are pure functions, so a
 * test compiles them for the host. */
#ifndef CHANGING_H
#define CHANGING_H

#define ENF_CDB_BYTES 32 /* the kernel passes no longer SCSI command */

enum enf_reach { /* what a command changes */
	ENF_NOTHING = 0,
	ENF_OWN_DISK = 1,
	ENF_NAMED_NAMESPACE = 2, /* of the same subsystem, whichever device carries the command */
	ENF_ALL_NAMESPACES = 3,
};

/* ACS-5 and ZAC-2; include/linux/ata.h has most of the numbers. */
static inline __attribute__((always_inline)) int enf_ata_changes(__u8 command, __u8 feature)
{
	switch (command) {
	case 0x30 ... 0x36: case 0x38 ... 0x3e: case 0x61: case 0xc5: case 0xca ... 0xce: /* all forms of WRITE */
	case 0x06: case 0x07: /* DATA SET MANAGEMENT, which trims */
	case 0x64:	      /* SEND FPDMA QUEUED, its queued form */
	case 0x37: case 0xf9: /* SET MAX ADDRESS */
	case 0x44:	      /* ZERO EXT */
	case 0x45:	      /* WRITE UNCORRECTABLE EXT */
	case 0x50:	      /* FORMAT TRACK */
	case 0x7c:	      /* REMOVE ELEMENT AND TRUNCATE */
	case 0x9f:	      /* ZAC MANAGEMENT OUT */
	case 0xc0:	      /* CFA ERASE SECTORS */
	case 0xf4:	      /* SECURITY ERASE UNIT */
		return 1;
	case 0x63: /* NCQ NON-DATA: ZERO EXT, ZAC MANAGEMENT OUT */
		return (feature & 0xf) == 6 || (feature & 0xf) == 7;
	case 0x78: /* SET ACCESSIBLE MAX ADDRESS EXT */
		return feature == 1;
	case 0xb4: /* SANITIZE DEVICE: crypto scramble, block erase, overwrite */
		return feature == 0x11 || feature == 0x12 || feature == 0x14;
	}
	return 0;
}

static inline __attribute__((always_inline)) int enf_long_scsi_changes(const __u8 *cdb)
{
	switch (cdb[8] << 8 | cdb[9]) {
	case 0x01: case 0x04 ... 0x08: /* REBUILD, XDWRITE, XDWRITE EXTENDED, XPWRITE, XDWRITEREAD */
	case 0x0b ... 0x11: /* WRITE, WRITE AND VERIFY, WRITE SAME, ORWRITE, WRITE ATOMIC, WRITE STREAM, WRITE SCATTERED */
		return 1;
	case 0x1ff0: /* ATA PASS-THROUGH */
		return enf_ata_changes(cdb[25], cdb[21]);
	}
	return 0;
}

/* SBC-4, SPC-5, ZBC-2 and SAT-4, and what older versions had; include/scsi/scsi_proto.h has most of the numbers.
 * "cdb": ENF_CDB_BYTES, with zeroes behind the command. */
static inline __attribute__((always_inline)) int enf_scsi_changes(const __u8 *cdb)
{
	__u8 action = cdb[1] & 0x1f;

	switch (cdb[0]) {
	case 0x0a: case 0x2a: case 0xaa: case 0x8a: /* WRITE */
	case 0x2e: case 0xae: case 0x8e:	    /* WRITE AND VERIFY */
	case 0x41: case 0x93:			    /* WRITE SAME */
	case 0x3f: case 0xea:			    /* WRITE LONG */
	case 0x89: case 0x8b: case 0x9a: case 0x9c: /* COMPARE AND WRITE, ORWRITE, WRITE STREAM, WRITE ATOMIC */
	case 0x50: case 0x51: case 0x53: case 0x80: /* XDWRITE, XPWRITE, XDWRITEREAD, XDWRITE EXTENDED */
	case 0x04: case 0x38: case 0x48:	    /* FORMAT UNIT, FORMAT WITH PRESET, SANITIZE */
	case 0x07: case 0x42: case 0x2c: case 0xac: /* REASSIGN BLOCKS, UNMAP, ERASE */
	case 0x18: case 0x3a: case 0x3d: case 0x81: /* COPY, COPY AND VERIFY, UPDATE BLOCK, REBUILD */
		return 1;
	case 0x7f:
		return enf_long_scsi_changes(cdb);
	case 0x83: /* EXTENDED COPY, WRITE USING TOKEN */
		return action <= 1 || action == 0x11;
	case 0x85: /* ATA PASS-THROUGH */
		return enf_ata_changes(cdb[14], cdb[4]);
	case 0xa1:
		return enf_ata_changes(cdb[9], cdb[3]);
	case 0x94: /* FINISH ZONE, RESET WRITE POINTER */
		return action == 2 || action == 4;
	case 0x95: /* ZONE ACTIVATE */
		return action == 8;
	case 0x9e: /* REMOVE ELEMENT AND TRUNCATE, RESTORE ELEMENTS AND REBUILD, REMOVE ELEMENT AND MODIFY ZONES */
		return action >= 0x18 && action <= 0x1a;
	case 0x9f: /* WRITE LONG, WRITE SCATTERED, the first form of RESET WRITE POINTER */
		return action == 0x11 || action == 0x12 || action == 0x14;
	case 0xb5: /* SECURITY PROTOCOL OUT, as ATA's SECURITY ERASE UNIT */
		return cdb[1] == 0xef && cdb[2] == 0 && cdb[3] == 4;
	}
	return 0;
}

/* The NVM and Zoned Namespace command sets; include/linux/nvme.h has most of the numbers. */
static inline __attribute__((always_inline)) int enf_nvme_io_reach(__u8 opcode)
{
	switch (opcode) {
	case 0x01: case 0x04: case 0x08: /* Write, Write Uncorrectable, Write Zeroes */
	case 0x09: case 0x19:		 /* Dataset Management, Copy */
	case 0x79: case 0x7d:		 /* Zone Management Send, Zone Append */
		return ENF_OWN_DISK;
	}
	return ENF_NOTHING;
}

/* The NVM Express Base Specification. */
static inline __attribute__((always_inline)) int enf_nvme_admin_reach(__u8 opcode, __u32 nsid, __u32 cdw10)
{
	int named = nsid == 0xffffffff ? ENF_ALL_NAMESPACES : ENF_NAMED_NAMESPACE;

	switch (opcode) {
	case 0x0d: /* Namespace Management: delete */
		return (cdw10 & 0xf) == 1 ? named : ENF_NOTHING;
	case 0x80: case 0x8c: /* Format NVM, Sanitize Namespace */
		return named;
	case 0x20: /* Capacity Management: delete an endurance group or an NVM set */
		return (cdw10 & 0xf) == 2 || (cdw10 & 0xf) == 4 ? ENF_ALL_NAMESPACES : ENF_NOTHING;
	case 0x84: /* Sanitize */
		return ENF_ALL_NAMESPACES;
	}
	return ENF_NOTHING;
}

#endif
