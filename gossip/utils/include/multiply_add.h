// Shared by the C++ kernels whose results must have the bits of torch's.
#pragma once

// a * b + c, rounded once where the processor can, as in torch's kernels
static inline __attribute__((always_inline)) float multiply_add(float a, float b, float c) {
#if defined(__FMA__) || defined(__ARM_FEATURE_FMA)
    return __builtin_fmaf(a, b, c);
#else
    return a * b + c;
#endif
}
