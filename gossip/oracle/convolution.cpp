// The forward pass of a narrow convolution. torch gives each lane of a vector a channel, so with few channels most lanes idle.
// Here each lane is an image. An output is its bias plus one chain of fused multiply-adds, in the order of the weights.
// So its bits depend neither on the threads, nor on the other images, nor on the width of the vectors.
#include <immintrin.h>

#include <algorithm>
#include <cstdint>
#include <utility>
#include <vector>

// The sums of a 2×2 square of pixels in TILE channels stay in registers.
#ifdef __AVX512F__
constexpr int LANES = 16, TILE = 6;
#define MULTIPLY_ADD(x, weight, sum) _mm512_fmadd_ps(x, _mm512_set1_ps(weight), sum)
#else
constexpr int LANES = 8, TILE = 3;
#define MULTIPLY_ADD(x, weight, sum) _mm256_fmadd_ps(x, _mm256_set1_ps(weight), sum)
#endif
typedef float Vector __attribute__((vector_size(4 * LANES)));
typedef float Unaligned __attribute__((vector_size(4 * LANES), aligned(4), may_alias));

// The address, shape and strides of a dense tensor. The input and the output need at least LANES numbers per image.
struct Images {
    float* data;
    int n, channels, height, width, per_image, per_channel, per_row, per_column;

    int offset(int c, int row, int column) const { return c * per_channel + row * per_row + column * per_column; }
    // Lanes beyond the last image repeat it.
    Unaligned* vector(int64_t image, int i) const { return (Unaligned*)(data + std::min<int64_t>(image, n - 1) * per_image + i); }
};

struct Layer {
    const float *weights, *bias;
    int64_t width;          // of the padded input
    std::vector<int> taps;  // for each weight of a filter, the distance from the window's corner to its input
    bool pools;
};

template <int HALF, size_t... I>
static inline Vector interleave(Vector a, Vector b, std::index_sequence<I...>) {
    return Vector{(I % 2 ? b : a)[I / 2 + HALF * LANES / 2]...};
}

// Transposes `size` / LANES squares, of which the last may overlap the one before. Both functions get a square's start and a row.
template <class Read, class Write>
static inline void transpose(int size, Read read, Write write) {
    constexpr auto lanes = std::make_index_sequence<LANES>();
    for (int begin = 0; begin < size; begin += LANES) {
        const int start = std::min(begin, size - LANES);
        Vector rows[LANES], next[LANES];
        for (int k = 0; k < LANES; k++) rows[k] = read(start, k);
#pragma GCC unroll 4
        for (int stage = 1; stage < LANES; stage *= 2) {
            for (int k = 0; k < LANES / 2; k++) {
                next[2 * k] = interleave<0>(rows[k], rows[k + LANES / 2], lanes);
                next[2 * k + 1] = interleave<1>(rows[k], rows[k + LANES / 2], lanes);
            }
            for (int k = 0; k < LANES; k++) rows[k] = next[k];
        }
        for (int k = 0; k < LANES; k++) write(start, k, rows[k]);
    }
}

static inline Vector larger(Vector a, Vector b) { return a != a ? a : a > b ? a : b; }  // NaN wins, as in torch

// Computes up to N channels from `first` on. `out` has the order of an image of y.
template <int N>
static void compute_channels(const Vector* padded, const Layer& layer, const Images y, int first, Vector* out) {
    if constexpr (N > 1)
        if (y.channels - first < N) return compute_channels<N - 1>(padded, layer, y, first, out);
    const int height = y.height << layer.pools, width = y.width << layer.pools;
    const int64_t taps = layer.taps.size();
    const float* weights = layer.weights + first * taps;
    for (int r = 0; r < height; r += 2)
        for (int c = 0; c < width; c += 2) {
            const int row = std::min(r, height - 2), column = std::min(c, width - 2);  // at an odd side, squares overlap
            Vector sums[N][4];
            for (int o = 0; o < N; o++)
                for (int k = 0; k < 4; k++) sums[o][k] = Vector{} + layer.bias[first + o];
            for (int64_t t = 0; t < taps; t++) {
                const Vector* square = padded + row * layer.width + column + layer.taps[t];
                for (int k = 0; k < 4; k++)
                    for (int o = 0; o < N; o++)
                        sums[o][k] = MULTIPLY_ADD(square[k / 2 * layer.width + k % 2], weights[o * taps + t], sums[o][k]);
            }
#pragma GCC unroll 6
            for (int o = 0; o < N; o++) {
                const Vector* s = sums[o];
                if (layer.pools)
                    out[y.offset(first + o, r / 2, c / 2)] = larger(larger(s[0], s[1]), larger(s[2], s[3]));
                else
                    for (int k = 0; k < 4; k++) out[y.offset(first + o, row + k / 2, column + k % 2)] = s[k];
            }
        }
}

// Writes the convolution of x with the contiguous w into y, or the maxima of its 2×2 squares if it `pools`.
// x is padded with `above` rows and `beside` columns of zeros on both sides.
extern "C" void convolve(Images x, Images w, const float* bias, Images y, int above, int beside, bool pools, int threads) {
    const int height = x.height + 2 * above, width = x.width + 2 * beside;
    Layer layer{w.data, bias, width, {}, pools};
    std::vector<int> places(x.per_image);  // of the numbers of an image in its padded, contiguous copy
    for (int c = 0; c < x.channels; c++) {
        for (int r = 0; r < x.height; r++)
            for (int k = 0; k < x.width; k++) places[x.offset(c, r, k)] = (c * height + r + above) * width + k + beside;
        for (int r = 0; r < w.height; r++)
            for (int k = 0; k < w.width; k++) layer.taps.push_back((c * height + r) * width + k);
    }
#pragma omp parallel num_threads(threads)
    {
        std::vector<Vector> padded(x.channels * height * width), out(y.per_image);
#pragma omp for
        for (int64_t image = 0; image < x.n; image += LANES) {
            transpose(
                x.per_image, [&](int start, int k) -> Vector { return *x.vector(image + k, start); },
                [&](int start, int k, Vector v) { padded[places[start + k]] = v; });
            for (int first = 0; first < y.channels; first += TILE)
                compute_channels<TILE>(padded.data(), layer, y, first, out.data());
            transpose(
                y.per_image, [&](int start, int k) { return out[start + k]; },
                [&](int start, int k, Vector v) { *y.vector(image + k, start) = v; });
        }
    }
}
