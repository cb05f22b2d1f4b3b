// Converts and standardises uint8 images in one pass, with the same rounding as torch's four passes. See pixels.py.

#include <cstdint>

// out = (scale * bytes - mean) / deviation, for planes (count, size). Plane p belongs to channel p % channels.
extern "C" void standardise(int64_t count, int64_t size, const uint8_t* bytes, float* out, float scale, const float* means,
                            const float* deviations, int64_t channels, int threads) {
#pragma omp parallel for num_threads(threads) if (count * size > 1 << 16)
    for (int64_t plane = 0; plane < count; plane++) {
        const uint8_t* __restrict from = bytes + plane * size;
        float* __restrict to = out + plane * size;
        const float mean = means[plane % channels], deviation = deviations[plane % channels], factor = scale;
        for (int64_t i = 0; i < size; i++) to[i] = (from[i] * factor - mean) / deviation;
    }
}
