// The quantizers' loops over float32 rows on a CPU. quantize.py calls them, and pack.py describes the format.
//
// Each operation is that of the torch code, in the same order, so the compiler must not fuse any (-ffp-contract=off).
// A result depends neither on the other rows nor on the number of threads. Strides count elements.

#include <cfloat>
#include <cmath>
#include <cstdint>
#include <cstring>
#ifdef __AVX2__
#include <immintrin.h>
#endif

#include "../../utils/include/multiply_add.h"

static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "several bytes of codes are read as one word");

#define INLINE inline __attribute__((always_inline))

struct Rows {
    float* data;  // may be null where the rows are optional
    int64_t stride;
    float* row(int64_t i) const { return data ? data + i * stride : nullptr; }
};

// value = low + scale * (step * code - zero), with a scale and a low for each bucket
struct Format {
    int64_t d, bucket, bits, zero, step;
    int64_t buckets() const { return (d + bucket - 1) / bucket; }
};

struct Message {
    uint8_t* packed;
    int64_t stride;
    Rows scale, low;
};

// A message and a sparse matrix: row i gets the rows src[first[i]], ... up to the next first. Null for the identity.
struct Term {
    Message message;
    const int64_t *src, *first;
    const double* weight;
    int64_t entries;
    double factor;
};

// target = decay * (target + step * gain * sum), with one gain for each row, or without any
struct Update {
    Rows target, gain;
    float step, decay;
};

namespace {

typedef float Floats __attribute__((vector_size(32)));
typedef int32_t Ints __attribute__((vector_size(32)));

constexpr int64_t TASK = 1 << 15;     // numbers that a thread takes at a time
constexpr int64_t STAGED = 1 << 13;   // the largest bucket of a difference, as in quantize.py
constexpr int64_t BATCH = 256;        // codes that are packed together
constexpr int64_t TOGETHER = 4;       // buckets that are measured before any is rounded, which hides the latency of a measure
constexpr int64_t AHEAD = 512;        // how many numbers ahead memory is prefetched
constexpr float LIMIT = 0x1p60f, SMALL = 0x1p-30f;  // the safe range of a row's largest measure, see measure.py

template <class T>
INLINE T load(const void* from) {
    T value;
    memcpy(&value, from, sizeof value);
    return value;
}
template <class T>
INLINE void store(void* to, T value) { memcpy(to, &value, sizeof value); }

INLINE int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE Floats splat(float a) { return Floats{a, a, a, a, a, a, a, a}; }
INLINE Floats magnitude(Floats v) { return (Floats)((Ints)v & INT32_MAX); }
INLINE Floats to_floats(Ints v) {
#if defined(__clang__) || __GNUC__ >= 9
    return __builtin_convertvector(v, Floats);
#elif defined(__AVX2__)
    return _mm256_cvtepi32_ps((__m256i)v);
#else
    Floats result = {};
    for (int k = 0; k < 8; k++) result[k] = v[k];
    return result;
#endif
}

using ::multiply_add;  // which its overload for vectors would hide
INLINE Floats multiply_add(Floats a, Floats b, Floats c) {
#ifdef __AVX2__
    return _mm256_fmadd_ps(a, b, c);
#else
    for (int k = 0; k < 8; k++) c[k] = multiply_add(a[k], b[k], c[k]);
    return c;
#endif
}

// Where the plane of this width begins in a row of d codes. Wider planes come first and hold the lower bits.
INLINE int64_t plane_start(int64_t bits, int width, int64_t d) {
    int64_t start = 0;
    for (int wider = 4; wider > width; wider /= 2)
        if (bits & wider) start += (d * wider + 7) / 8;
    return start;
}
constexpr int plane_shift(int64_t bits, int width) { return bits & ~(2 * width - 1); }

// -- measures of a bucket ------------------------------------------------------------------------------------------------

// The two sums have the order of torch's kernels for AVX2, so that a run does not change with the compiler's presence.

float sum_magnitudes(const float* x, int64_t n) {
    if (n < 8) {
        float sum = fabsf(x[0]);
        for (int64_t i = 4; i < n; i++) sum += fabsf(x[i]);
        for (int64_t i = 1; i < least(n, 4); i++) sum += fabsf(x[i]);
        return sum;
    }
    Floats sums[4] = {};
    int64_t i = 0;
    while (i + 32 <= n) {
        Floats part[4] = {};
        for (int64_t stop = least(n, i + 512); i + 32 <= stop; i += 32)
            for (int k = 0; k < 4; k++) part[k] += magnitude(load<Floats>(x + i + 8 * k));
        for (int k = 0; k < 4; k++) sums[k] += part[k];
    }
    for (; i + 8 <= n; i += 8) sums[0] += magnitude(load<Floats>(x + i));
    Floats lanes = sums[0] + sums[1] + sums[2] + sums[3];
    float sum = 0;
    for (; i < n; i++) sum += fabsf(x[i]);
    for (int k = 0; k < 8; k++) sum += lanes[k];
    return sum;
}

float two_norm(const float* x, int64_t n) {
    Floats lanes = {};
    int64_t i = 0;
    for (; i + 8 <= n; i += 8) lanes += load<Floats>(x + i) * load<Floats>(x + i);
    float sum = 0;
    for (int k = 0; k < 8; k++) sum += lanes[k];
    for (; i < n / 4 * 4; i++) sum += x[i] * x[i];
    for (; i < n; i++) sum = multiply_add(x[i], x[i], sum);
    return sqrtf(sum);
}

// Without the sign bit, floats are in the order of their bits, and NaN is the largest.
INLINE float largest_magnitude(const float* x, int64_t n) {
    int32_t largest = 0;
    for (int64_t i = 0; i < n; i++) {
        int32_t bits = load<int32_t>(x + i) & INT32_MAX;
        largest = bits > largest ? bits : largest;
    }
    return load<float>(&largest);
}

// The same order with signs. The map is its own inverse.
INLINE int32_t ordered(int32_t bits) { return bits ^ ((bits >> 31) & INT32_MAX); }

void find_extremes(const float* x, int64_t n, float& low, float& high) {
    int32_t lowest = INT32_MAX, highest = INT32_MIN;
    for (int64_t i = 0; i < n; i++) {
        int32_t place = ordered(load<int32_t>(x + i));
        lowest = place < lowest ? place : lowest;
        highest = place > highest ? place : highest;
    }
    store(&low, ordered(lowest));
    store(&high, ordered(highest));
}

// -- encoding ------------------------------------------------------------------------------------------------------------

// Writes `count` codes, those of the columns from `start` on, into a packed row. Zeros follow them up to a multiple of 8.
INLINE void pack(const uint8_t* __restrict codes, int64_t count, const Format& format, int64_t start, uint8_t* __restrict row) {
    const int64_t bits = format.bits;
    if (bits == 8) memcpy(row + start, codes, count);
    if (bits & 4) {
        uint8_t* out = row + start / 2;
        for (int64_t i = 0; i < (count + 1) / 2; i++) {
            uint16_t two = load<uint16_t>(codes + 2 * i) & 0x0f0f;
            out[i] = two | two >> 4;
        }
    }
    if (bits & 2) {
        uint8_t* out = row + plane_start(bits, 2, format.d) + start / 4;
        for (int64_t i = 0; i < (count + 3) / 4; i++) {
            uint32_t four = load<uint32_t>(codes + 4 * i) >> plane_shift(bits, 2) & 0x03030303;
            out[i] = four * 0x01041040 >> 24;
        }
    }
    if (bits & 1) {
        uint8_t* out = row + plane_start(bits, 1, format.d) + start / 8;
        int64_t i = 0;
#ifdef __AVX2__
        for (; 8 * i + 32 <= count; i += 4)
            store(out + i, _mm256_movemask_epi8(_mm256_slli_epi16(load<__m256i>(codes + 8 * i), 7 - plane_shift(bits, 1))));
#endif
        for (; i < (count + 7) / 8; i++) {
            uint64_t eight = load<uint64_t>(codes + 8 * i) >> plane_shift(bits, 1) & 0x0101010101010101;
            out[i] = eight * 0x0102040810204080 >> 56;
        }
    }
}

// One bucket of a row, and the places of its results.
struct Bucket {
    const float* x;
    int64_t size, start;
    uint8_t* packed;  // the whole row
    float *scale, *low;
};

// Packs the codes that `fill(first, count, codes)` writes, from the bucket's number `first` on.
template <class Fill>
INLINE void write_codes(const Bucket& bucket, const Format& format, int64_t first, Fill fill) {
    alignas(32) uint8_t codes[BATCH + 8];
    for (; first < bucket.size; first += BATCH) {
        int64_t count = least(BATCH, bucket.size - first);
        fill(first, count, codes);
        memset(codes + count, 0, 8);
        pack(codes, count, format, bucket.start + first, bucket.packed);
    }
}

#ifdef __AVX2__
// The 32 integers of `vector(0)`, `vector(8)`, ... as signed bytes, with saturation.
template <class Vector>
INLINE __m256i narrow(Vector vector) {
    __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32(vector(0), vector(8)), _mm256_packs_epi32(vector(16), vector(24)));
    return _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
}
#endif

// The functions of a bucket that return a float return the measure that must be in the safe range. It is 0 only for zeros.

float round_signs(const Bucket& bucket, const Format& format) {
    const float* x = bucket.x;
    float norm = sum_magnitudes(x, bucket.size);
    *bucket.scale = norm / bucket.size;
    int64_t done = 0;
#ifdef __AVX2__
    uint8_t* out = bucket.packed + bucket.start / 8;
    for (int64_t size = bucket.size; done + 32 <= size; done += 32)
        store(out + done / 8, _mm256_movemask_epi8(narrow([=](int k) { return (__m256i)(load<Floats>(x + done + k) >= 0); })));
#endif
    write_codes(bucket, format, done, [=](int64_t first, int64_t count, uint8_t* __restrict codes) {
        for (int64_t i = 0; i < count; i++) codes[i] = x[first + i] >= 0;
    });
    return norm;
}

// Leaves the distance of levels times the size in the place of the scale, for `round_nearest`.
float measure_span(const Bucket& bucket, double width) {
    const float norm = sum_magnitudes(bucket.x, bucket.size);
    const float ratio = two_norm(bucket.x, bucket.size) / (norm > FLT_MIN ? norm : FLT_MIN);
    const float spread = ratio * ratio * float(width * bucket.size);
    const float span = *bucket.scale = norm * (spread < float(width) ? float(width) : spread > 2 ? 2 : spread);
    return span == 0 ? norm : span;
}

void round_nearest(const Bucket& bucket, const Format& format) {
    const float *x = bucket.x, size = bucket.size, span = *bucket.scale, divisor = span > FLT_MIN ? span : FLT_MIN;
    const int32_t top = (1 << format.bits) - 1;
    const float middle = 1 << (format.bits - 1);
    *bucket.scale = span / (2 * size);
    write_codes(bucket, format, 0, [=](int64_t first, int64_t count, uint8_t* __restrict codes) {
        int64_t i = 0;
#ifdef __AVX2__
        for (; i + 32 <= count; i += 32) {
            __m256i bytes = narrow([=](int k) { return _mm256_cvttps_epi32(middle + size * load<Floats>(x + first + i + k) / divisor); });
            store(codes + i, _mm256_min_epi8(_mm256_max_epi8(bytes, _mm256_setzero_si256()), _mm256_set1_epi8(top)));
        }
#endif
        for (; i < count; i++) {
            int32_t code = middle + size * x[first + i] / divisor;
            codes[i] = code < 0 ? 0 : code > top ? top : code;
        }
    });
}

// MurmurHash3's finalizer, as in rng.py
INLINE uint64_t hash(uint64_t z) {
    z = (z ^ z >> 33) * 0xff51afd7ed558ccd;
    z = (z ^ z >> 33) * 0xc4ceb9fe1a85ec53;
    return z ^ z >> 33;
}

enum Rule { NEAREST, TWO_NORM, MAX_NORM, RANGE };

// The levels are `factor` times a norm or the range apart.
float round_randomly(const Bucket& bucket, const Format& format, Rule rule, double factor, uint64_t key) {
    const float* x = bucket.x;
    const float peak = largest_magnitude(x, bucket.size), offset = format.zero + 0.5f;
    float low = 0, high = rule == TWO_NORM ? two_norm(x, bucket.size) : peak;
    const float measure = high == 0 ? peak : high;
    if (rule == RANGE) {
        find_extremes(x, bucket.size, low, high);
        *bucket.low = low;
    }
    const float unit = *bucket.scale = (double(high) - low) * factor, inverse = unit * LIMIT < 1 ? 0 : 1 / unit;
    const uint64_t base = hash(key), start = bucket.start;
    write_codes(bucket, format, 0, [=](int64_t first, int64_t count, uint8_t* __restrict codes) {
        alignas(32) int16_t dither[BATCH];
        for (int64_t i = 0; i < count; i += 4)
            store(dither + i, hash(base + ((start + first + i) / 4 + 1) * 0x9e3779b97f4a7c15) | 0x0001000100010001);
        for (int64_t i = 0; i < count; i++)
            codes[i] = int32_t((x[first + i] - low) * inverse + offset + dither[i] * 0x1p-16f);
    });
    return measure;
}

INLINE void subtract(const float* __restrict x, const float* __restrict minus, int64_t n, float* __restrict out) {
    int64_t i = 0;
    for (; i + 16 <= n; i += 16) {
        __builtin_prefetch(x + i + AHEAD, 0, 2);
        __builtin_prefetch(minus + i + AHEAD, 0, 2);
        for (int k = 0; k < 16; k += 8) store(out + i + k, load<Floats>(x + i + k) - load<Floats>(minus + i + k));
    }
    for (; i < n; i++) out[i] = x[i] - minus[i];
}

// -- decoding ------------------------------------------------------------------------------------------------------------

// A row of a message, and its weight in a sum.
struct Source {
    const uint8_t* packed;
    const float *scale, *low;
    float weight;
};

// The sum of some sources that is added to a row.
struct Sum {
    Format format;
    const Source* sources;
    int64_t count;
    bool overwrite, weight_first;
    float* into;
    const Update* updates;
    int64_t update_count, row;
};

// The bits of the 8 codes from `column` on that one plane holds. Those above them are not cleared.
template <int BITS, int WIDTH>
INLINE Ints read_plane(const uint8_t* packed, int64_t d, uint64_t column) {
    const uint8_t* bytes = packed + plane_start(BITS, WIDTH, d) + column / 8 * WIDTH;
    Ints word;
#ifdef __AVX2__
    if constexpr (WIDTH == 1) word = (Ints)_mm256_set1_epi8(*bytes);
    if constexpr (WIDTH == 2) word = (Ints)_mm256_set1_epi16(load<int16_t>(bytes));
    if constexpr (WIDTH == 4) word = (Ints)_mm256_set1_epi32(load<int32_t>(bytes));
#else
    int32_t bits = 0;
    memcpy(&bits, bytes, WIDTH);
    word = Ints{} + bits;
#endif
    return word >> Ints{0, 1, 2, 3, 4, 5, 6, 7} * WIDTH;
}

template <int BITS>
INLINE Ints read_codes(const uint8_t* packed, int64_t d, uint64_t column) {
    Ints codes = {};
    if constexpr (BITS == 8) {
#ifdef __AVX2__
        codes = (Ints)_mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i*)(packed + column)));
#else
        for (int k = 0; k < 8; k++) codes[k] = packed[column + k];
#endif
    }
    if constexpr (BITS & 4) codes |= read_plane<BITS, 4>(packed, d, column) & 15;
    if constexpr (BITS & 2) codes |= (read_plane<BITS, 2>(packed, d, column) & 3) << plane_shift(BITS, 2);
    if constexpr (BITS & 1) codes |= (read_plane<BITS, 1>(packed, d, column) & 1) << plane_shift(BITS, 1);
    return codes;
}

int read_code(const uint8_t* packed, const Format& format, int64_t column) {
    int code = 0;
    for (int width = 8; width; width /= 2) {
        if (!(format.bits & width)) continue;
        int byte = packed[plane_start(format.bits, width, format.d) + column * width / 8];
        code |= (byte >> column * width % 8 & ((1 << width) - 1)) << plane_shift(format.bits, width);
    }
    return code;
}

// A source adds (level * inner + low) * outer. Adding -0 changes no number, not even the sign of a zero.
struct Coefficients {
    float inner, low, outer;
    INLINE Coefficients(const Source& source, int64_t bucket, bool weight_first) {
        inner = weight_first ? source.weight : source.scale[bucket];
        outer = weight_first ? source.scale[bucket] : source.weight;
        low = source.low ? source.low[bucket] : -0.f;
    }
};

// An update adds (sum * inner) * outer.
struct Gains {
    float inner, outer;
    INLINE Gains(const Update& update, int64_t row) {
        inner = update.gain.data ? update.step : 1;
        outer = update.gain.data ? *update.gain.row(row) : update.step;
    }
};

// Sums 8 * VECTORS columns of one bucket in registers, and applies the updates.
template <int BITS, int VECTORS>
INLINE void sum_vectors(const Sum& sum, int64_t bucket, uint64_t column) {
    const Floats step = splat(sum.format.step), minus_zero = splat(-sum.format.zero);
    float* into = sum.into + column;
    Floats total[VECTORS];
    for (int k = 0; k < VECTORS; k += 2) __builtin_prefetch(into + 8 * k + AHEAD);
    for (int k = 0; k < VECTORS; k++) total[k] = sum.overwrite ? splat(-0.f) : load<Floats>(into + 8 * k);
    for (const Source* source = sum.sources; source < sum.sources + sum.count; source++) {
        const Coefficients c(*source, bucket, sum.weight_first);
        auto values = [&](Ints codes) {
            return multiply_add(to_floats(codes), step, minus_zero) * c.inner + c.low;
        };
#ifdef __AVX2__
        if constexpr (BITS <= 3) {  // a register holds all values, and a lookup ignores the higher bits
            const Floats table = values(Ints{0, 1, 2, 3, 4, 5, 6, 7} & ((1 << BITS) - 1));
            for (int k = 0; k < VECTORS; k++) {
                Ints codes;
                if constexpr (BITS == 3) codes = read_codes<BITS>(source->packed, sum.format.d, column + 8 * k);
                else codes = read_plane<BITS, BITS>(source->packed, sum.format.d, column + 8 * k);
                total[k] = multiply_add(_mm256_permutevar8x32_ps(table, (__m256i)codes), splat(c.outer), total[k]);
            }
            continue;
        }
#endif
        for (int k = 0; k < VECTORS; k++)
            total[k] = multiply_add(values(read_codes<BITS>(source->packed, sum.format.d, column + 8 * k)), splat(c.outer), total[k]);
    }
    for (int k = 0; k < VECTORS; k++) store(into + 8 * k, total[k]);
    for (const Update* update = sum.updates; update < sum.updates + sum.update_count; update++) {
        const Gains gains(*update, sum.row);
        const float decay = update->decay;
        float* target = update->target.row(sum.row) + column;
        for (int k = 0; k < VECTORS; k += 2) __builtin_prefetch(target + 8 * k + AHEAD);
        for (int k = 0; k < VECTORS; k++)
            store(target + 8 * k, multiply_add(total[k] * gains.inner, splat(gains.outer), load<Floats>(target + 8 * k)) * decay);
    }
}

// The same for one column, at the end of a row.
void sum_column(const Sum& sum, int64_t bucket, int64_t column) {
    float total = sum.overwrite ? -0.f : sum.into[column];
    for (const Source* source = sum.sources; source < sum.sources + sum.count; source++) {
        const Coefficients c(*source, bucket, sum.weight_first);
        float level = read_code(source->packed, sum.format, column) * sum.format.step - sum.format.zero;
        total = multiply_add(level * c.inner + c.low, c.outer, total);
    }
    sum.into[column] = total;
    for (const Update* update = sum.updates; update < sum.updates + sum.update_count; update++) {
        const Gains gains(*update, sum.row);
        float& target = update->target.row(sum.row)[column];
        target = multiply_add(total * gains.inner, gains.outer, target) * update->decay;
    }
}

template <int BITS>
void sum_columns(const Sum sum, int64_t column, int64_t stop) {
    for (int64_t bucket = column / sum.format.bucket; column < stop; bucket++) {
        const int64_t end = least(stop, (bucket + 1) * sum.format.bucket);
        for (; column + 64 <= end; column += 64) sum_vectors<BITS, 8>(sum, bucket, column);
        for (; column + 8 <= end; column += 8) sum_vectors<BITS, 1>(sum, bucket, column);
        for (; column < end; column++) sum_column(sum, bucket, column);
    }
}

// Lists the sources of a row, and returns their number.
int64_t list_sources(const Term* terms, int64_t count, int64_t rows, int64_t row, Source* sources) {
    int64_t listed = 0;
    for (const Term* term = terms; term < terms + count; term++) {
        const Message& message = term->message;
        auto add = [&](int64_t i, double weight) {
            sources[listed++] = {message.packed + i * message.stride, message.scale.row(i), message.low.row(i), float(weight)};
        };
        if (!term->first) {
            add(row, term->factor);
            continue;
        }
        for (int64_t e = term->first[row]; e < (row + 1 < rows ? term->first[row + 1] : term->entries); e++)
            add(term->src[e], term->factor * term->weight[e]);
    }
    return listed;
}

}  // namespace

// Encodes the rows x - minus. `constant` is the width of NEAREST, or the factor of a random rule, which needs keys.
// `largest` (rows,) is scratch memory. Returns whether all rows were finite, and zero or in the safe range.
extern "C" int encode(const Format* format, int64_t rows, const Rows* x, const Rows* minus, Rule rule, double constant,
                      const uint64_t* keys, const Message* message, int32_t* largest, int threads) {
    const int64_t buckets = format->buckets(), batch = (TASK + format->bucket - 1) / format->bucket;
    const int64_t tasks = (buckets + batch - 1) / batch;
    memset(largest, 0, rows * sizeof *largest);
#pragma omp parallel for num_threads(threads) if (rows * format->d > 2 * TASK)
    for (int64_t task = 0; task < rows * tasks; task++) {
        const int64_t row = task / tasks, first = task % tasks * batch;
        const int64_t last = least(buckets, first + batch), together = format->bucket * TOGETHER <= STAGED ? TOGETHER : 1;
        alignas(64) float differences[STAGED];
        int32_t most = 0;  // the bits of a measure
        for (int64_t b = first; b < last; b += together) {
            const int64_t count = least(together, last - b);
            Bucket some[TOGETHER];
            for (int64_t j = 0; j < count; j++) {
                const int64_t start = (b + j) * format->bucket, size = least(format->bucket, format->d - start);
                float* low = message->low.data ? message->low.row(row) + b + j : nullptr;
                Bucket& bucket = some[j];
                bucket = {x->row(row) + start, size, start, message->packed + row * message->stride, message->scale.row(row) + b + j, low};
                if (minus->data) {
                    subtract(bucket.x, minus->row(row) + start, size, differences + j * format->bucket);
                    bucket.x = differences + j * format->bucket;
                }
                const float measure = rule != NEAREST     ? round_randomly(bucket, *format, rule, constant, keys[row])
                                      : format->bits == 1 ? round_signs(bucket, *format)
                                                          : measure_span(bucket, constant);
                const int32_t bits = load<int32_t>(&measure) & INT32_MAX;
                most = bits > most ? bits : most;
            }
            if (rule == NEAREST && format->bits > 1)
                for (int64_t j = 0; j < count; j++) round_nearest(some[j], *format);
        }
#pragma omp critical
        largest[row] = most > largest[row] ? most : largest[row];
    }
    for (int64_t row = 0; row < rows; row++) {
        const float measure = load<float>(largest + row);
        if (!(measure == 0 || (measure >= SMALL && measure <= LIMIT))) return 0;
    }
    return 1;
}

// Adds the terms to the rows, or overwrites them, and then applies the updates. No row has more than `degree` sources.
extern "C" void add(const Format* format, int64_t rows, const Rows* into, const Term* terms, int64_t count, int64_t degree,
                    int overwrite, int weight_first, const Update* updates, int64_t update_count, int threads) {
    static constexpr decltype(&sum_columns<1>) by_bits[] = {sum_columns<1>, sum_columns<2>, sum_columns<3>, sum_columns<4>,
                                                            sum_columns<5>, sum_columns<6>, sum_columns<7>, sum_columns<8>};
    const int64_t tasks = (format->d + TASK - 1) / TASK;
#pragma omp parallel for num_threads(threads) if (rows * format->d > 2 * TASK)
    for (int64_t task = 0; task < rows * tasks; task++) {
        const int64_t row = task / tasks, start = task % tasks * TASK;
        Source sources[degree + 1];
        const int64_t listed = list_sources(terms, count, rows, row, sources);
        const Sum sum = {*format, sources, listed, bool(overwrite), bool(weight_first), into->row(row), updates, update_count, row};
        by_bits[format->bits - 1](sum, start, least(format->d, start + TASK));
    }
}
