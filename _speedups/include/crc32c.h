/* CRC32C with SSE 4.2 or ARMv8 instructions where available, and otherwise with tables. For checksums.pyx. */

#ifndef ZMQRAFT_CRC32C_H
#define ZMQRAFT_CRC32C_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined(__GNUC__) && defined(__x86_64__)
  #define ZR_CRC_HARDWARE 1
  #ifdef __clang__
    #define ZR_CRC_TARGET __attribute__((target("crc32")))
  #else
    #define ZR_CRC_TARGET __attribute__((target("sse4.2")))
  #endif
  #define ZR_CRC_8(crc, word) ((uint32_t) __builtin_ia32_crc32di((crc), (word)))
  #define ZR_CRC_1(crc, byte) __builtin_ia32_crc32qi((crc), (byte))
  static int zr_crc_has_hardware(void)
  {
    __builtin_cpu_init();
    return __builtin_cpu_supports("sse4.2") != 0;
  }
#elif defined(__GNUC__) && defined(__aarch64__) && !defined(__AARCH64EB__) \
      && (defined(__linux__) || defined(__APPLE__))
  #define ZR_CRC_HARDWARE 1
  #define ZR_CRC_TARGET
  static inline uint32_t zr_crc_8(uint32_t crc, uint64_t word)
  {
    __asm__(".arch_extension crc\n\tcrc32cx %w0, %w1, %x2" : "=r"(crc) : "r"(crc), "r"(word));
    return crc;
  }
  static inline uint32_t zr_crc_1(uint32_t crc, uint32_t byte)
  {
    __asm__(".arch_extension crc\n\tcrc32cb %w0, %w1, %w2" : "=r"(crc) : "r"(crc), "r"(byte));
    return crc;
  }
  #define ZR_CRC_8(crc, word) zr_crc_8((crc), (word))
  #define ZR_CRC_1(crc, byte) zr_crc_1((crc), (byte))
  #if defined(__linux__)
    #include <sys/auxv.h>
    static int zr_crc_has_hardware(void)
    {
      return (getauxval(AT_HWCAP) & (1UL << 7)) != 0; /* HWCAP_CRC32 */
    }
  #else
    static int zr_crc_has_hardware(void) { return 1; } /* all Apple ARM CPUs have it */
  #endif
#endif

static uint32_t zr_crc_table[8][256];

/* In all implementations, the caller inverts `crc` before and after. */
static uint32_t zr_crc_software(uint32_t crc, const unsigned char *data, size_t size)
{
  for (; size >= 8; data += 8, size -= 8) {
    crc ^= (uint32_t) data[0] | (uint32_t) data[1] << 8 | (uint32_t) data[2] << 16 | (uint32_t) data[3] << 24;
    crc = zr_crc_table[7][crc & 255] ^ zr_crc_table[6][crc >> 8 & 255] ^ zr_crc_table[5][crc >> 16 & 255]
      ^ zr_crc_table[4][crc >> 24] ^ zr_crc_table[3][data[4]] ^ zr_crc_table[2][data[5]]
      ^ zr_crc_table[1][data[6]] ^ zr_crc_table[0][data[7]];
  }
  for (; size > 0; data++, size--)
    crc = zr_crc_table[0][(crc ^ *data) & 255] ^ crc >> 8;
  return crc;
}

#ifdef ZR_CRC_HARDWARE
/* A CRC instruction takes up to three cycles, but independent ones overlap, and some CPUs start several per cycle. So
   long data is split into blocks of six lanes, whose CRCs are computed side by side. This is a lane's size in bytes. */
#define ZR_CRC_LANE 1024

/* For each byte of a CRC and each value of it, the CRC that results if the rest is 0 and a lane of zeros follows. */
static uint32_t zr_crc_shifted[4][256];

static void zr_crc_prepare_lanes(void)
{
  static const unsigned char zeros[ZR_CRC_LANE] = {0};
  uint32_t byte, value;
  for (byte = 0; byte < 4; byte++)
    for (value = 0; value < 256; value++)
      zr_crc_shifted[byte][value] = zr_crc_software(value << 8 * byte, zeros, ZR_CRC_LANE);
}

/* Continue `crc` with a lane whose own CRC, starting from 0, is `lane_crc`. This works because a CRC is linear. */
static uint32_t zr_crc_combine(uint32_t crc, uint32_t lane_crc)
{
  return lane_crc ^ zr_crc_shifted[0][crc & 255] ^ zr_crc_shifted[1][crc >> 8 & 255]
    ^ zr_crc_shifted[2][crc >> 16 & 255] ^ zr_crc_shifted[3][crc >> 24];
}

static inline uint64_t zr_crc_word(const unsigned char *data)
{
  uint64_t word;
  memcpy(&word, data, 8);
  return word;
}

ZR_CRC_TARGET static uint32_t zr_crc_hardware(uint32_t crc, const unsigned char *data, size_t size)
{
  for (; size >= 6 * ZR_CRC_LANE; data += 6 * ZR_CRC_LANE, size -= 6 * ZR_CRC_LANE) {
    uint32_t lanes[6] = {crc};
    size_t offset, lane;
    /* Written out, because -O2 would not unroll a loop over the lanes. */
    for (offset = 0; offset < ZR_CRC_LANE; offset += 8) {
      lanes[0] = ZR_CRC_8(lanes[0], zr_crc_word(data + 0 * ZR_CRC_LANE + offset));
      lanes[1] = ZR_CRC_8(lanes[1], zr_crc_word(data + 1 * ZR_CRC_LANE + offset));
      lanes[2] = ZR_CRC_8(lanes[2], zr_crc_word(data + 2 * ZR_CRC_LANE + offset));
      lanes[3] = ZR_CRC_8(lanes[3], zr_crc_word(data + 3 * ZR_CRC_LANE + offset));
      lanes[4] = ZR_CRC_8(lanes[4], zr_crc_word(data + 4 * ZR_CRC_LANE + offset));
      lanes[5] = ZR_CRC_8(lanes[5], zr_crc_word(data + 5 * ZR_CRC_LANE + offset));
    }
    crc = lanes[0];
    for (lane = 1; lane < 6; lane++)
      crc = zr_crc_combine(crc, lanes[lane]);
  }
  for (; size >= 8; data += 8, size -= 8)
    crc = ZR_CRC_8(crc, zr_crc_word(data));
  for (; size > 0; data++, size--)
    crc = ZR_CRC_1(crc, *data);
  return crc;
}
#endif

#if defined(ZR_CRC_HARDWARE) && defined(__x86_64__) && defined(__linux__) && !defined(__clang__) && __GNUC__ >= 6
/* On AMD's first Zen cores, CRC instructions do not overlap, so lanes gain nothing. Carry-less multiplication is faster
   there. It folds long data into one block with the same CRC. */
#define ZR_CRC_FOLDING 1
#include <wmmintrin.h>

#define ZR_CRC_BLOCK 64

/* The factors that move the low and the high half of 16 bytes forward by a block. */
static uint64_t zr_crc_factors[2];

/* Return x to a power, modulo the polynomial, in the bit order of a CRC. */
static uint32_t zr_crc_power(unsigned exponent)
{
  uint32_t value = 0x80000000u;
  while (exponent--)
    value = value >> 1 ^ (0x82F63B78u & (0u - (value & 1)));
  return value;
}

__attribute__((target("pclmul")))
static inline __m128i zr_crc_fold(__m128i part, __m128i factors, const unsigned char *next)
{
  __m128i moved = _mm_xor_si128(_mm_clmulepi64_si128(part, factors, 0x00), _mm_clmulepi64_si128(part, factors, 0x11));
  return _mm_xor_si128(moved, _mm_loadu_si128((const __m128i *) next));
}

__attribute__((target("pclmul"))) static uint32_t zr_crc_folding(uint32_t crc, const unsigned char *data, size_t size)
{
  __m128i block[4], factors;
  if (size < 8 * ZR_CRC_BLOCK)
    return zr_crc_hardware(crc, data, size);
  factors = _mm_loadu_si128((const __m128i *) zr_crc_factors);
  memcpy(block, data, ZR_CRC_BLOCK);
  block[0] = _mm_xor_si128(block[0], _mm_cvtsi32_si128((int) crc));
  for (data += ZR_CRC_BLOCK, size -= ZR_CRC_BLOCK; size >= ZR_CRC_BLOCK; data += ZR_CRC_BLOCK, size -= ZR_CRC_BLOCK) {
    block[0] = zr_crc_fold(block[0], factors, data);
    block[1] = zr_crc_fold(block[1], factors, data + 16);
    block[2] = zr_crc_fold(block[2], factors, data + 32);
    block[3] = zr_crc_fold(block[3], factors, data + 48);
  }
  return zr_crc_hardware(zr_crc_hardware(0, (const unsigned char *) block, ZR_CRC_BLOCK), data, size);
}
#endif

static uint32_t (*zr_crc)(uint32_t, const unsigned char *, size_t) = zr_crc_software;

static void zr_crc_choose(int hardware)
{
  uint32_t value, number, bit;
  for (number = 0; number < 256; number++) {
    for (value = number, bit = 0; bit < 8; bit++)
      value = value >> 1 ^ (0x82F63B78u & (0u - (value & 1)));
    zr_crc_table[0][number] = value;
  }
  for (bit = 1; bit < 8; bit++)
    for (number = 0; number < 256; number++)
      zr_crc_table[bit][number] = zr_crc_table[bit - 1][number] >> 8
        ^ zr_crc_table[0][zr_crc_table[bit - 1][number] & 255];
  zr_crc = zr_crc_software;
#ifdef ZR_CRC_HARDWARE
  if (hardware && zr_crc_has_hardware()) {
    zr_crc_prepare_lanes();
    zr_crc = zr_crc_hardware;
#ifdef ZR_CRC_FOLDING
    if (__builtin_cpu_is("znver1") && __builtin_cpu_supports("pclmul")) {
      zr_crc_factors[0] = zr_crc_power(8 * ZR_CRC_BLOCK + 31);
      zr_crc_factors[1] = zr_crc_power(8 * ZR_CRC_BLOCK - 33);
      zr_crc = zr_crc_folding;
    }
#endif
  }
#else
  (void) hardware;
#endif
}

#endif
